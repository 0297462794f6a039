"""The base class of ``outbox_requeue`` and ``outbox_discard``, which can also change deliveries."""

from __future__ import annotations

from argparse import ArgumentParser
from collections import Counter
from typing import Any

from django.core.management.base import CommandError
from django.db.models import Count

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.deliveries.lifecycle import count_passed
from django_outbox.management.arguments import (
    LEFT_ALONE,
    ActionCommand,
    MessageGroup,
    ProgressLine,
    largest_groups,
    not_empty,
)
from django_outbox.management.dead_deliveries import order_warning
from django_outbox.models import Status
from django_outbox.operations.audit import audited, described
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.messages.changes import REQUEUE
from django_outbox.operations.messages.deliveries import (
    SelectedDeliveries,
    consumer_named,
    operable_destinations,
    option_value,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import count_overtaken

#: The most consumers that a hint names.
_NAMED = 10


class ChangingCommand(ActionCommand):
    """Changes outbox messages or, with ``--consumer``, the deliveries of one consumer."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--consumer",
            type=not_empty,
            metavar="NAME",
            help="Change this consumer's deliveries on the database transport, instead of outbox"
            " messages. For Django tasks, the name is django-tasks, and for durable tasks celery-tasks."
            " For a publisher of a route with"
            " several, it is publisher:ALIAS.",
        )

    def run(self, selection: Selection, progress: ProgressLine, options: dict[str, Any]) -> None:
        if options["consumer"] is None:
            self._mention_deliveries(selection)
            if self.action is REQUEUE and (overtaken := count_overtaken(selection.messages())):
                self.stdout.write(order_warning(overtaken))
            super().run(selection, progress, options)
            return
        consumer = consumer_named(options["consumer"].strip())
        selected = SelectedDeliveries(self.action, selection, [consumer])
        name = option_value(consumer.kind, consumer.name)
        which = f"of {name} ({selection.describe()})"
        if self.action is REQUEUE and (overtaken := count_passed(selected.changeable())):
            self.stdout.write(order_warning(overtaken))
        if options["dry_run"]:
            self._preview_deliveries(selected, which)
            return
        reason, logged = options["reason"], f"{described(selection)}, only for {name}"
        with audited(f"messages.{self.action.name}", logged, reason=reason) as entry:
            done = selected.apply(reason, progress.counting_in(entry))
            entry.skipped = done.in_flight
        progress.end()
        self.stdout.write(f"{self.done} {_in_words(done.changed)} {which}.")
        if done.in_flight:
            raise CommandError(
                f"Skipped {_in_words(done.in_flight)} that a handler is running. If the handler"
                " fails, run this command again. To interrupt it, use outbox_stop.",
                returncode=LEFT_ALONE,
            )
        if not done.changed and not options["status"]:
            self.stdout.write("To select waiting deliveries, add --status pending.")

    def _preview_deliveries(self, selected: SelectedDeliveries, which: str) -> None:
        groups = Counter[MessageGroup]()
        rows = selected.changeable().values_list("status", "topic", "last_error").order_by()
        for status, topic, error, number in rows.annotate(Count("id")).iterator():
            groups[MessageGroup(status, topic, error.partition("\n")[0].strip()[:100])] += number
        self.stdout.write(f"Would {self.action.name} {_in_words(groups.total())} {which}.")
        for line in largest_groups(groups):
            self.stdout.write(line)
        if running := selected.running():
            self.stdout.write(f"Would skip {_in_words(running)} that a handler is running.")

    def _mention_deliveries(self, selection: Selection) -> None:
        """Say which deliveries match the same filters, because their messages count as published."""
        if not uses_deliveries(outbox_settings()):
            return
        rows = SelectedDeliveries(self.action, selection, operable_destinations()).changeable()
        by_name = rows.values_list("destination__kind", "destination__name").annotate(
            number=Count("id")
        )
        if numbers := list(by_name.order_by("-number", "destination__name")):
            listed = [
                f"{option_value(kind, name)} ({number:,})"
                for kind, name, number in numbers[:_NAMED]
            ]
            if len(numbers) > _NAMED:
                listed.append(f"and {len(numbers) - _NAMED:,} more")
            self.stderr.write(
                f"Deliveries to these consumers also match: {', '.join(listed)}. To"
                f" {self.action.name} them, add --consumer NAME."
            )
        # Dead letters, which include those of publishers, cannot be selected by these filters.
        of_message = selection.aggregate_type or selection.correlation_id
        if Status.DEAD in selection.statuses and not of_message:
            dead = DeadDeliveries.stored_in(outbox_alias())
            if number := dead.destinations and dead.everywhere(selection).count():
                self.stderr.write(
                    f"Dead deliveries that also match: {number:,}. This command does not change them."
                    f" Run outbox_dead_letters --{self.action.name} with the same filters."
                )


def _in_words(number: int) -> str:
    return "1 delivery" if number == 1 else f"{number:,} deliveries"
