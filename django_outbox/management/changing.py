"""What ``outbox_requeue`` and ``outbox_discard`` select."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import replace
from difflib import get_close_matches
from shlex import quote

from django.core.management.base import CommandError

from django_outbox.conf import task_backends
from django_outbox.foundation.logs.names import shown_name
from django_outbox.management.actions import ActionCommand, Part
from django_outbox.management.arguments import (
    add_filters,
    aggregate_hint,
    not_empty,
    selection_from,
)
from django_outbox.management.elsewhere import Elsewhere
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import Destination, Status
from django_outbox.operations.audit import described
from django_outbox.operations.messages.changes import DISCARD, RESTORE, Action
from django_outbox.operations.messages.deliveries import consumer_named, option_value
from django_outbox.operations.messages.pasted import readings
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import (
    consumer_of_task,
    declared_durable_tasks,
    is_call,
)
from django_outbox.operations.selected.database import SelectedRows, select_rows
from django_outbox.operations.selected.ids import letters_named
from django_outbox.operations.selected.letters import SelectedLetters
from django_outbox.operations.selected.warnings import count_out_of_order


class ChangingCommand(ActionCommand):
    """Changes outbox messages, a task's work, a consumer's deliveries, or whatever an id finds."""

    including = "To accept a repeat, select the messages with --id."

    def add_selection(self, parser: ArgumentParser) -> None:
        add_filters(parser, self.action.statuses)
        parser.add_argument(
            "--consumer",
            type=not_empty,
            metavar="NAME",
            help="Change only this consumer's deliveries on the database transport. For a publisher"
            " of a route with several, write publisher:ALIAS. For the calls of a task, use --task.",
        )

    def run(self) -> None:
        selection = selection_from(self.options, self.action.statuses)
        action = self._action_for(selection)
        selection = replace(selection, is_for_undo=action is RESTORE)
        for hint in (*_similar_tasks(selection.tasks), *_pasted_id(selection.correlation_id)):
            self.stderr.write(hint)
        logged = described(selection)
        consumer = None
        if self.options["consumer"] is not None:
            consumer = consumer_named(self.options["consumer"].strip())
            logged += f", only for {option_value(consumer.kind, consumer.name)}"
        rows = select_rows(action, selection, consumer, self.progress.looked_through)
        parts = [_part(rows, selection, consumer)]
        elsewhere = Elsewhere(action, selection, self.options)
        notice = ""
        if consumer:
            if consumer.runs_tasks and action is not RESTORE:
                notice = elsewhere.calls_in_outbox(consumer)
        elif not selection.message_ids:
            notice = elsewhere.in_consumers(rows)
        elif action is DISCARD and not self.options["reason"].strip():
            notice = elsewhere.letters_without_reason(self._letters_named(action, selection))
        else:
            parts += map(Part.of_letters, self._letters_named(action, selection))
        self.say(rows.warnings())
        if action is RESTORE:
            self._list_reasons(rows, selection)
            self._refuse_out_of_order(rows)
        if not self.carry_out(parts, selection.message_ids, logged, action):
            text = f"Nothing to {action.name}: no {parts[0].one} matches ({selection.describe()})."
            self.say([text + self._advice(selection, rows, has_notice=bool(notice))])
            self.say(aggregate_hint(selection))
        if notice:
            self.say([notice])

    def _action_for(self, selection: Selection) -> Action:
        if Status.DISCARDED not in selection.statuses:
            return self.action
        if len(selection.statuses) > 1:
            raise CommandError("--status discarded cannot be combined with another status.")
        return RESTORE

    def hint_for(self, outcome: MessageState) -> str:
        statuses = self.options["status"] or [Status.DEAD]
        if outcome in MessageState.WAITING.parts and Status.PENDING not in statuses:
            return "For work that waits, add --status pending."
        can_restore = Status.DISCARDED in self.action.statuses
        if outcome is MessageState.DISCARDED and can_restore and Status.DISCARDED not in statuses:
            return "To restore it, add --status discarded."
        return ""

    def _letters_named(self, action: Action, selection: Selection) -> list[SelectedLetters]:
        """Select the dead letters with the ids. Scripts rely on the exit code while a broker is down."""
        reachable = []
        for letters in letters_named(action, selection):
            if letters.is_reachable():
                reachable.append(letters)
            else:
                self.stderr.write(
                    f"The dead-letter queue {shown_name(letters.queue)} cannot be read. If these"
                    " messages have failed there, run this command again later."
                )
        return reachable

    def _list_reasons(self, rows: SelectedRows, selection: Selection) -> None:
        """Print the discards that a restore undoes, and refuse if ``--error`` matches several."""
        reasons = rows.reasons()
        self.list_discards(reasons)
        named = [each for each in reasons if selection.error.casefold() in each.casefold()]
        if selection.error and named and len({*map(str.casefold, reasons)}) > 1:
            raise CommandError(
                "--error matches the reasons of several discards, so nothing was changed. To select"
                f" one, give its whole line, as in --error {quote(min(named, key=len))}."
            )

    def _refuse_out_of_order(self, rows: SelectedRows) -> None:
        """Refuse to restore events that later ones have passed, unless the operator accepts that."""
        if self.options["out_of_order"] or not count_out_of_order(
            rows.action, rows.matching, rows.deliveries
        ):
            return
        advice = (
            "To accept the wrong order, add --out-of-order. Or select other messages with --id."
        )
        if not self.options["dry_run"]:
            raise CommandError(f"Nothing was restored. {advice}")
        self.say([advice])

    def _advice(self, selection: Selection, rows: SelectedRows, *, has_notice: bool) -> str:
        """Return what to try after nothing has matched."""
        if rows.action is RESTORE:
            return (
                " Work that was cancelled, revoked or stopped, or has expired, cannot be restored."
                " Nor can a dead letter from a broker, or an event that was replaced or that version"
                " 0.8.0 has discarded."
            )
        if selection.message_ids:  # Each id has got its own hint.
            return ""
        advice = "" if self.options["status"] else " For work that waits, add --status pending."
        if Status.DEAD in selection.statuses and not (rows.deliveries or has_notice):
            advice += " For messages that failed in a consumer, use outbox_dead_letters."
        return advice


def _part(rows: SelectedRows, selection: Selection, consumer: Destination | None) -> Part:
    """Return the selected rows with the words that describe them."""
    which = f"({selection.describe()})"
    if selection.tasks:
        which = f"of {', '.join(selection.tasks)} ({replace(selection, tasks=()).describe()})"
    elif consumer:
        which = f"of {shown_name(option_value(consumer.kind, consumer.name))} {which}"
    if not rows.in_outbox:
        return Part(rows, which, "delivery", "deliveries")
    if _has_only_calls(rows, selection):
        return Part(rows, which, "call", "calls")
    if selection.message_ids and rows.message_ids() and not rows.in_outbox.message_ids():
        return Part(rows, which, "delivery", "deliveries")  # One event can have several.
    has_several = sum(not each.runs_tasks for each in rows.destinations) > 1
    if has_several and rows.deliveries and rows.deliveries.applicable().exists():
        return Part(rows, which, "message", "messages and deliveries")
    return Part(rows, which)


def _has_only_calls(rows: SelectedRows, selection: Selection) -> bool:
    if not rows.destinations:
        return False
    if selection.message_ids:
        named = every_message().filter(message_id__in=selection.message_ids)
        return named.filter(is_call()).count() == len(set(selection.message_ids))
    return all(each.runs_tasks for each in rows.destinations)


def _similar_tasks(names: tuple[str, ...]) -> Iterator[str]:
    """Suggest a task for each name that looks mistyped. It is no error, because a task may be gone."""
    declared = declared_durable_tasks() if names else set()
    for name in sorted({fitting_topic(it) for it in names if not consumer_of_task(it)} - declared):
        longer = sorted(each for each in declared if each.endswith(f".{name}"))
        # The name may be that of a Django task, and those are not registered anywhere.
        close = [] if task_backends() else get_close_matches(name, declared, cutoff=0.9)
        if similar := longer or close:
            yield f"No durable task is named {name!r}. Did you mean {similar[0]!r}?"


def _pasted_id(given: str) -> Iterator[str]:
    """Suggest the correlation id that the admin's search would find. A change never guesses."""
    others = readings(given)[1:]
    for each in [given, *others] if others else ():
        if Selection(correlation_id=each).find(among=every_message(), most=1, seconds=1).matches:
            if each != given:
                yield f"--correlation-id is compared exactly. Did you mean {each!r}?"
            return
