"""``manage.py outbox_calls``: list and resolve external requests whose outcome is unknown."""

from __future__ import annotations

import json
from argparse import ArgumentParser, ArgumentTypeError
from typing import Any

from django.core.management.base import CommandError

from django_outbox.idempotency.calls import idempotency_key, resolve, unresolved_calls
from django_outbox.management.arguments import add_message_ids, database_errors_in_words
from django_outbox.management.output import OutboxCommand
from django_outbox.models import ExternalCallQuerySet
from django_outbox.times import shown

#: The maximum number of requests that are listed for each database, oldest first.
_LISTED = 100


class Command(OutboxCommand):
    """Lists unresolved external requests, or records whether the selected ones took effect."""

    help = (
        "Lists the calls to other systems (once_outside) whose outcome nobody knows. With --took-effect or"
        " --no-effect says what became of those that --id or --consumer choose."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_message_ids(parser, "Calls because of these messages.")
        parser.add_argument("--consumer", metavar="NAME", help="Calls of this consumer.")
        parser.add_argument("--name", help="Calls of this name, where a consumer makes several.")
        effect = parser.add_mutually_exclusive_group()
        effect.add_argument(
            "--took-effect",
            action="store_true",
            help="They took effect: they are never made again.",
        )
        effect.add_argument(
            "--no-effect",
            action="store_true",
            help="They had no effect: the next delivery of the message makes the call again.",
        )
        parser.add_argument(
            "--outcome",
            type=_json,
            metavar="JSON",
            help="With --took-effect: what later deliveries get. Default: null.",
        )
        parser.add_argument(
            "--reason", default="", help="Kept with the calls. Write no personal data into it."
        )

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        filters = {
            "message_id__in": options["message_ids"],
            "consumer": options["consumer"],
            "name": options["name"],
        }
        filters = {name: value for name, value in filters.items() if value is not None}
        found = [calls.filter(**filters) for calls in unresolved_calls()]
        took_effect = options["took_effect"]
        if options["outcome"] is not None and not took_effect:
            raise CommandError("--outcome goes with --took-effect.")
        if not took_effect and not options["no_effect"]:
            self._list(found)
            return
        if not options["message_ids"] and not options["consumer"]:
            raise CommandError("Which calls? Choose them by --id or --consumer.")
        number = sum(
            resolve(
                calls,
                took_effect=took_effect,
                outcome=options["outcome"],
                reason=options["reason"],
            )
            for calls in found
        )
        if not number:
            raise CommandError("No such call is without a known outcome.")
        self.stdout.write(
            f"Resolved: {number:,}. Replay the messages, and their consumers go on from there."
        )

    def _list(self, found: list[ExternalCallQuerySet]) -> None:
        calls = [call for each in found for call in each.order_by("updated_at")[:_LISTED]]
        for call in calls:
            self.stdout.write(
                f"{call.message_id}  {call.consumer} {call.name}".rstrip()
                + f"\n    since {shown(call.updated_at)}, {call.last_error or 'its worker never came back'}"
                f"\n    Idempotency-Key: {idempotency_key(call.message_id, call.name)}"
            )
        if not calls:
            self.stdout.write("Every call to another system has a known outcome.")
        elif (more := sum(each.count() for each in found) - len(calls)) > 0:
            self.stdout.write(f"And {more:,} more, which are newer: choose by --consumer or --id.")


def _json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        raise ArgumentTypeError('is not JSON: write \'{"id": "ch_17"}\' for example') from None
