"""Say in one line which matching work a command leaves alone, and which command reaches it.

Operators copy that command, so it must change no more than the line counts.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from django.db.models import Count

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.names import shown_name
from django_outbox.models import Destination, Status
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.queues import broker_queues, uses_table
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.changes import DISCARD, Action
from django_outbox.operations.messages.deliveries import operable_destinations, option_value
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import is_call, task_of
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.database import SelectedRows, select_rows
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.letters import SelectedLetters


class Elsewhere:
    """Finds the work that matches a selection outside its scope. Each method returns a line or ""."""

    def __init__(self, action: Action, selection: Selection, options: Mapping[str, Any]) -> None:
        self._action = action
        self._selection = selection
        self._options = options
        self._purpose = "list" if options["dry_run"] else action.name

    def in_consumers(self, selected: SelectedRows) -> str:
        """Describe the dead letters and the deliveries that are not ``selected``."""
        selection = self._selection
        if selection.statuses == {Status.DEAD} and not selection.correlation_id:
            return self._dead_letters(selected)
        if not uses_deliveries(outbox_settings()):
            return self._dead_letters(selected)
        others = operable_destinations().exclude(id__in=[each.id for each in selected.destinations])
        rows = SelectedDeliveries.matching(self._action, selection, others).changeable()
        counted = rows.values_list("destination__kind", "destination__name").annotate(n=Count("id"))
        with database_for(rows.db).reading_many():
            found = list(counted.order_by("-n", "destination__name"))
        if not found:
            return self._dead_letters(selected)
        first, *rest = (option_value(kind, name) for kind, name, _number in found)
        command = [f"outbox_{self._action.name}", "--consumer", first, *self._statuses()]
        place = f"for {shown_name(first)}"
        if rest:
            names = ", ".join(map(shown_name, rest[:10]))
            place += f" (there are more for {names}, so repeat the command with each --consumer)"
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
        """Describe the messages that are dead in the outbox itself, for ``outbox_dead_letters``."""
        dead = replace(self._selection, statuses=frozenset({Status.DEAD}))
        messages = dead.messages().filter(self._action.takes)
        number = messages.count()
        if not number:
            return ""
        if dead.message_ids:  # The other ids would reach their work too, wherever it is.
            dead = replace(dead, message_ids=tuple(messages.values_list("message_id", flat=True)))
        if of_tasks := select_rows(self._action, dead).deliveries:
            own = DeadDeliveries.stored_in(outbox_alias()).everywhere(self._selection)
            number += of_tasks.changeable().exclude(id__in=own.values("id")).count()
        command = [f"outbox_{self._action.name}", *dead.as_options()]
        return self._line(number, "in the outbox" + self._other_times("enqueued"), command)

    def letters_without_reason(self, letters: Sequence[SelectedLetters]) -> str:
        """Describe the dead letters that ``outbox_discard --id`` leaves out for lack of a reason."""
        number = sum(each.preview(Audience()).counts.changed for each in letters)
        if not number:
            return ""
        ids = sorted({it for each in letters for it in each.message_ids()})
        queues = [word for each in letters for word in ("--queue", each.queue)]
        command = self._for_dead_letters(replace(self._selection, message_ids=tuple(ids)))
        place = "among the dead letters, whose discard is final and therefore needs a reason"
        return self._line(number, place, [*command, *queues])

    def _dead_letters(self, selected: SelectedRows) -> str:
        selection = self._selection
        if Status.DEAD not in selection.statuses or selection.correlation_id:
            return ""
        number = self._count_dead_deliveries(selected)
        unread = 0
        if not (selection.aggregate_type or selection.aggregate_id):  # Only deliveries have one.
            number += self._count_in_table()
            unread = _count_on_brokers()
        if selection == Selection(statuses=selection.statuses):
            number += unread
            unread = 0
        command = self._for_dead_letters(selection)
        unsearched = f"{message_count_text(unread)} among the dead letters on a broker"
        if unread and not number:
            advice = f"To {self._purpose} those that match, run: {self._command(command)}"
            return f"Not searched: {unsearched}. {advice}"
        place = "among the dead letters" + self._other_times("dead-lettered")
        if unread:
            place += f", and possibly some of the {unsearched}"
        return self._line(number, place, command)

    def _count_dead_deliveries(self, selected: SelectedRows) -> int:
        if not uses_deliveries(outbox_settings()):
            return 0
        rows = DeadDeliveries.stored_in(outbox_alias()).everywhere(self._selection)
        if selected.deliveries:
            rows = rows.exclude(id__in=selected.deliveries.rows.values("id"))
        others = SelectedDeliveries(self._action, rows, Consent.implied_by(self._selection))
        with database_for(rows.db).reading_many():
            return others.changeable().count()

    def _count_in_table(self) -> int:
        if not uses_table():
            return 0
        table = DeadLetterTable(outbox_alias())
        return sum(table.matching(queue, self._selection).count() for queue in table.queues())

    def _for_dead_letters(self, selection: Selection) -> list[str]:
        command = ["outbox_dead_letters", f"--{self._action.name}", *selection.as_options()]
        if self._action is DISCARD and not self._options["reason"]:
            command += ["--reason", "REASON"]
        return command

    def _other_times(self, moment: str) -> str:
        """Return a warning that the other command compares another time, if that matters."""
        if not (self._selection.since or self._selection.until):
            return ""
        return f", going by the time at which they were {moment}"

    def _statuses(self) -> list[str]:
        if self._selection.statuses == {Status.DEAD}:
            return []
        return [word for each in sorted(self._selection.statuses) for word in ("--status", each)]

    def _line(self, number: int, place: str, command: list[str]) -> str:
        if not number:
            return ""
        return (
            f"Also matching, but not included: {message_count_text(number)} {place}."
            f" To {self._purpose} them, run: {self._command(command)}"
        )

    def _command(self, words: list[str]) -> str:
        """Return the command line, with the options that apply to every command."""
        for name in ("database", "reason"):
            if self._options[name]:
                words = [*words, f"--{name}", self._options[name]]
        if self._options["dry_run"]:
            words = [*words, "--dry-run"]
        return f"manage.py {shlex.join(words)}"


def _count_on_brokers() -> int:
    """Count the dead letters on the brokers that are up. A broker cannot count the matches of a filter."""
    with suppress(OutboxError):
        if broker_queues():
            stores = AllDeadLetters()
            numbers = stores.count(list(filter(stores.is_on_broker, stores.queues())))
            return sum(filter(None, numbers.values()))
    return 0
