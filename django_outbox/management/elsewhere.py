"""Say in one line which matching work a command leaves alone, and which command reaches it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from django.db.models import Count

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.exceptions import OutboxError
from django_outbox.logs import message_count_text
from django_outbox.logs.names import shown_name
from django_outbox.models import Destination, Status
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.queues import broker_queues, uses_table
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.changes import DISCARD, Action
from django_outbox.operations.messages.deliveries import operable_destinations, option_value
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import is_call, task_of
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.deliveries import SelectedDeliveries


class Elsewhere:
    """Finds the work that matches a selection outside its scope. Each method returns a line or ""."""

    def __init__(self, action: Action, selection: Selection, options: Mapping[str, Any]) -> None:
        self._action = action
        self._selection = selection
        self._options = options

    def in_consumers(self, covered: Sequence[Destination]) -> str:
        """Describe the dead letters, and the deliveries to other destinations than those ``covered``."""
        selection = self._selection
        if selection.statuses == {Status.DEAD} and not selection.correlation_id:
            return self._dead_letters(covered)
        if not uses_deliveries(outbox_settings()):
            return self._dead_letters(covered)
        others = operable_destinations().exclude(id__in=[each.id for each in covered])
        rows = SelectedDeliveries.matching(self._action, selection, others).changeable()
        counted = rows.values_list("destination__kind", "destination__name").annotate(n=Count("id"))
        found = list(counted.order_by("-n", "destination__name"))
        if not found:
            return self._dead_letters(covered)
        first, *rest = (option_value(kind, name) for kind, name, _number in found)
        command = [f"outbox_{self._action.name}", "--consumer", first, *self._statuses()]
        place = f"for {shown_name(first)}"
        if rest:
            place += (
                f", and more for {', '.join(map(shown_name, rest[:10]))}, which each need a run"
            )
            place += " with their own --consumer"
        return self._line(found[0][2], place, [*command, *selection.as_options()])

    def calls_in_outbox(self, consumer: Destination) -> str:
        """Describe the calls of this consumer's tasks that have no delivery yet."""
        action = self._action
        search = self._selection.search(
            action.takes, is_call(consumer.name), is_tried=action.is_for_tried
        )
        topics = [match.topic for batch in search.batches() for match in batch.matches]
        tasks = tuple(sorted(set(map(task_of, set(topics)))))
        filters = replace(self._selection, topics=(), tasks=tasks).as_options()
        command = [f"outbox_{action.name}", *self._statuses(), *filters]
        return self._line(len(topics), "in the outbox", command)

    def dead_in_outbox(self) -> str:
        """Describe the messages that are dead in the outbox itself."""
        dead = replace(self._selection, statuses=frozenset({Status.DEAD}))
        number = dead.messages().filter(self._action.takes).count()
        command = [f"outbox_{self._action.name}", *self._selection.as_options()]
        return self._line(number, "in the outbox" + self._other_times("enqueued"), command)

    def dead_letters_line(self, number: int, unread: int = 0) -> str:
        """Describe so many dead letters, and the ``unread`` ones on the brokers, which may match."""
        command = ["outbox_dead_letters", f"--{self._action.name}", *self._selection.as_options()]
        if self._action is DISCARD and not self._options["reason"]:
            command += ["--reason", "REASON"]
        place = "among the dead letters" + self._other_times("dead-lettered")
        return self._line(number + unread, place, command, is_exact=not unread)

    def _dead_letters(self, covered: Sequence[Destination]) -> str:
        selection = self._selection
        if Status.DEAD not in selection.statuses or selection.correlation_id:
            return ""
        number = 0
        if uses_deliveries(outbox_settings()):
            dead = DeadDeliveries.stored_in(outbox_alias()).everywhere(selection)
            others = dead.exclude(destination__in=covered)
            selected = SelectedDeliveries(self._action, others, Consent.implied_by(selection))
            number += selected.changeable().count()
        if selection.aggregate_type or selection.aggregate_id:  # Only a delivery has an aggregate.
            return self.dead_letters_line(number)
        if uses_table():
            table = DeadLetterTable(outbox_alias())
            number += sum(table.matching(queue, selection).count() for queue in table.queues())
        if selection == Selection(statuses=selection.statuses):
            return self.dead_letters_line(number + _count_on_brokers())
        return self.dead_letters_line(number, unread=_count_on_brokers())

    def _other_times(self, moment: str) -> str:
        """Return a warning that the other command compares another time, if that matters."""
        if not (self._selection.since or self._selection.until):
            return ""
        return f", going by the time at which they were {moment}"

    def _statuses(self) -> list[str]:
        if self._selection.statuses == {Status.DEAD}:
            return []
        return [word for each in sorted(self._selection.statuses) for word in ("--status", each)]

    def _line(self, number: int, place: str, command: list[str], *, is_exact: bool = True) -> str:
        if not number:
            return ""
        for name in ("database", "reason"):
            if self._options[name]:
                command += [f"--{name}", self._options[name]]
        if self._options["dry_run"]:
            command.append("--dry-run")
        found = f"{message_count_text(number)} {place}"
        if not is_exact:
            found = f"up to {found}"
        return (
            f"Also matching, but not included: {found}."
            f" To {self._action.name} them, run: manage.py {shlex.join(command)}"
        )


def _count_on_brokers() -> int:
    """Count the dead letters on the brokers that are up. A broker cannot count the matches of a filter."""
    with suppress(OutboxError):
        if broker_queues():
            stores = AllDeadLetters()
            numbers = stores.count(list(filter(stores.is_on_broker, stores.queues())))
            return sum(filter(None, numbers.values()))
    return 0
