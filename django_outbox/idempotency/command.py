"""The command ``outbox_calls``, which lists and resolves external requests with an unknown outcome."""

from __future__ import annotations

import json
from argparse import ArgumentParser, ArgumentTypeError
from typing import Any

from django.core.management.base import CommandError

from django_outbox.foundation.logs.times import shown
from django_outbox.idempotency.calls import idempotency_key, resolve
from django_outbox.idempotency.requeuing import requeue_for, resolution
from django_outbox.management.arguments import (
    add_message_ids,
    database_errors_in_words,
    full_ids,
    outbox_errors_in_words,
)
from django_outbox.management.outboxes import refuse_shared
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.models import AuditEntry, AuditOutcome, ExternalCall, ExternalCallQuerySet
from django_outbox.operations.audit import audited
from django_outbox.operations.dead_letters.actions import shortfall
from django_outbox.operations.monitoring.stats import unresolved_calls

#: The maximum number of requests that are listed for each database, oldest first.
_LISTED = 100


class Command(OutboxCommand):
    """Lists unresolved external requests, or records whether the selected ones took effect."""

    help = (
        "Lists the external requests (made with once_outside) whose outcome is unknown. To"
        " record their outcome, select them with --id or --consumer, and add --took-effect"
        " or --no-effect."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        add_message_ids(parser, "Select the requests that were made for these messages.")
        parser.add_argument(
            "--consumer", metavar="NAME", help="Select the requests of this consumer."
        )
        parser.add_argument(
            "--name", help="Select the requests with this name, if a consumer makes several."
        )
        effect = parser.add_mutually_exclusive_group()
        effect.add_argument(
            "--took-effect",
            action="store_true",
            help="Record that the requests took effect, so that they are not repeated.",
        )
        effect.add_argument(
            "--no-effect",
            action="store_true",
            help="Record that the requests had no effect, so that they are repeated when the"
            " message is next delivered.",
        )
        parser.add_argument(
            "--outcome",
            type=_json,
            metavar="JSON",
            help="With --took-effect: the result that once_outside returns on later deliveries."
            " Default: null.",
        )
        parser.add_argument(
            "--requeue",
            action="store_true",
            help="With --took-effect or --no-effect: also requeue the dead letters of the requests'"
            " messages, so that their consumers can continue.",
        )
        parser.add_argument(
            "--reason",
            default="",
            help="A note that is stored with the requests. Do not include personal data.",
        )

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        refuse_shared(ExternalCall)
        filters = {
            "message_id__in": full_ids(options["message_ids"]) or None,
            "consumer": options["consumer"],
            "name": options["name"],
        }
        filters = {name: value for name, value in filters.items() if value is not None}
        found = [calls.filter(**filters) for calls in unresolved_calls()]
        took_effect = options["took_effect"]
        if options["outcome"] is not None and not took_effect:
            raise CommandError("--outcome can only be used with --took-effect.")
        if not took_effect and not options["no_effect"]:
            if options["requeue"]:
                raise CommandError("--requeue can only be used with --took-effect or --no-effect.")
            self._list(found)
            return
        if not options["message_ids"] and not options["consumer"]:
            raise CommandError("No requests are selected. Select them with --id or --consumer.")
        chosen = [call for calls in found if options["requeue"] for call in calls.defer("outcome")]
        if not any(calls.exists() for calls in found):
            raise CommandError("No external request with an unknown outcome matches these filters.")
        names = (options["consumer"], options["name"], *(options["message_ids"] or ()))
        which, reason = ", ".join(str(name) for name in names if name), options["reason"]
        with audited("calls.resolve", which, reason=reason) as entry:
            entry.count = number = sum(
                resolve(calls, took_effect=took_effect, outcome=options["outcome"], reason=reason)
                for calls in found
            )
            entry.details = resolution(took_effect, 0)
            if options["requeue"]:
                self.stdout.write(f"Resolved: {number:,}.")
                self._requeue(chosen, options, entry)
                return
        self.stdout.write(
            f"Resolved: {number:,}. Replay the messages so that their consumers can continue, or"
            " requeue their dead letters with outbox_requeue --id."
        )

    def _requeue(
        self, calls: list[ExternalCall], options: dict[str, Any], entry: AuditEntry
    ) -> None:
        with outbox_errors_in_words():
            visits = requeue_for(
                calls, options["reason"], is_bounded=False, is_named=bool(options["message_ids"])
            )
        number = sum(visit.requeued for visit in visits.values())
        entry.details = resolution(options["took_effect"], number)
        self.stdout.write(f"Dead letters requeued: {number:,}.")
        if problems := [text for each in visits.items() if (text := shortfall(*each))]:
            entry.outcome = AuditOutcome.PARTIAL
            raise CommandError(lines(problems))
        if not number:
            self.stdout.write(
                "No dead letter was found. Unless the messages still wait for a retry, replay them."
            )

    def _list(self, found: list[ExternalCallQuerySet]) -> None:
        calls = [call for each in found for call in each.order_by("updated_at")[:_LISTED]]
        for call in calls:
            error = call.last_error or "its worker ended without recording an outcome"
            self.stdout.write(f"{call.message_id}  {call.consumer} {call.name}".rstrip())
            self.stdout.write(f"    since {shown(call.updated_at)}, {error}")
            self.stdout.write(
                f"    Idempotency-Key: {idempotency_key(call.message_id, call.name, call.repeats)}"
            )
        if not calls:
            self.stdout.write("There are no external requests with an unknown outcome.")
        elif (more := sum(each.count() for each in found) - len(calls)) > 0:
            self.stdout.write(
                f"And {more:,} more, which are newer. Use --consumer or --id to list them."
            )


def _json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        raise ArgumentTypeError('is not JSON: write \'{"id": "ch_17"}\' for example') from None
