"""The base class of ``outbox_requeue`` and ``outbox_discard``, which can also change deliveries."""

from __future__ import annotations

from argparse import ArgumentParser
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from difflib import get_close_matches
from shlex import quote
from typing import Any

from django.core.management.base import CommandError
from django.db.models import Count, Q

from django_outbox.conf import outbox_settings, task_backends
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries, uses_deliveries
from django_outbox.logs.names import shown_name
from django_outbox.management.arguments import (
    LEFT_ALONE,
    ActionCommand,
    MessageGroup,
    ProgressLine,
    largest_groups,
    not_empty,
)
from django_outbox.management.dead_deliveries import order_warning, requeue_warnings
from django_outbox.messages.routing import DURABLE_CONSUMER, fitting_topic
from django_outbox.models import Delivery, Destination, Status
from django_outbox.operations.audit import audited, described
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.queues import uses_table
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.changes import (
    DISCARD,
    REQUEUE,
    REQUEUE_NAMED,
    RESTORE,
    Action,
    Changed,
    count_reasons,
)
from django_outbox.operations.messages.deliveries import (
    SelectedDeliveries,
    consumer_named,
    operable_destinations,
    option_value,
)
from django_outbox.operations.messages.pasted import readings
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import count_overtaken
from django_outbox.operations.messages.task_names import (
    consumer_of_task,
    declared_durable_tasks,
    destinations_of_tasks,
    is_call,
)
from django_outbox.operations.messages.unrunnable import warnings_about

#: The most consumers or reasons that a hint names.
_NAMED = 10
_FINAL = (
    "Work that was cancelled, replaced, revoked or stopped, or has expired, cannot be restored."
)


class ChangingCommand(ActionCommand):
    """Changes outbox messages, the calls of tasks in both tables, or the deliveries of one consumer."""

    _nouns: tuple[str, str]

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--consumer",
            type=not_empty,
            metavar="NAME",
            help="Change this consumer's deliveries on the database transport, instead of outbox"
            " messages. For tasks, use --consumer django-tasks or --consumer celery-tasks."
            " To include a task's calls that are still in the outbox, use --task without this option."
            " For a publisher of a route with several, it is publisher:ALIAS.",
        )

    def run(self, selection: Selection, progress: ProgressLine, options: dict[str, Any]) -> None:
        self.action = self._action_for(selection)
        selection = replace(selection, is_for_undo=self.action is RESTORE)
        self._mention_similar(selection.tasks)
        self._mention_pasted(selection.correlation_id)
        self._mention_dead_letters(selection)
        destinations = self._destinations(selection, options)
        if not destinations:
            self._mention_deliveries(selection)
            if self.action.verb is REQUEUE.verb and (
                overtaken := count_overtaken(selection.messages())
            ):
                self.stdout.write(order_warning(overtaken))
            if self.action is not DISCARD:
                for warning in warnings_about(self.action, selection.messages()):
                    self.stdout.write(warning)
            super().run(selection, progress, options)
            if self.action is RESTORE:
                self.stdout.write(
                    "In the outbox, only the calls of tasks can be restored. The discard of an event"
                    " or a mail that was never published is final. " + _FINAL
                )
            return
        selected = SelectedDeliveries(self.action, selection, destinations)
        calls = self._in_outbox(selection, destinations[0], options)
        if calls and options["consumer"] and self.action is not RESTORE:
            # Scripts rely on --consumer to leave scheduled and paused calls alone.
            self._mention_calls(calls)
            calls = None
        if selection.tasks and selection.topics and not options["consumer"]:
            self._mention_deliveries(selection, besides=destinations)
        self._nouns = _nouns(selection, destinations, calls)
        which, logged = f"({selection.describe()})", described(selection)
        if selection.tasks and not selection.topics:
            which = f"of {', '.join(selection.tasks)} ({replace(selection, tasks=()).describe()})"
        elif options["consumer"]:
            which = (
                f"of {shown_name(options['consumer'].strip().removeprefix('consumer:'))} {which}"
            )
        if options["consumer"]:
            logged += f", only for {option_value(destinations[0].kind, destinations[0].name)}"
        if self.action is not DISCARD:
            in_outbox = selection.messages() if calls else every_message().none()
            if options["consumer"] and calls:
                in_outbox = calls.wanted
            for warning in (
                *requeue_warnings(selected.applicable(), selection, self.action.verb),
                *warnings_about(self.action, in_outbox, selected.changeable()),
            ):
                self.stdout.write(warning)
        if self.action is RESTORE:
            reasons = count_reasons(selected.changeable(), *([calls.wanted] if calls else []))
            for line, number in reasons.most_common(_NAMED):
                self.stdout.write(f"{number:,} {line or 'discarded without a reason'}")
            if not reasons:
                self.stdout.write(_FINAL)
            named = [it for it in reasons if selection.error.casefold() in it.casefold()]
            if selection.error and named and len({*map(str.casefold, reasons)}) > 1:
                raise CommandError(
                    "--error matches the reasons of several discards, so nothing was changed. To select"
                    f" one, give its whole line, as in --error {quote(min(named, key=len))}."
                )
        if options["dry_run"]:
            self._preview_deliveries(selected, calls, which)
            return
        reason = options["reason"]
        with audited(f"messages.{self.action.name}", logged, reason=reason) as entry:
            count = progress.counting_in(entry)
            # The outbox comes first, so that a call which gets its delivery meanwhile is not missed.
            first = self.apply(calls, count, options) if calls else Changed()
            done = selected.apply(reason, lambda number: count(first.changed + number))
            entry.count = first.changed + done.changed
            in_flight = first.in_flight + done.in_flight
            forgotten = first.forgotten + done.forgotten
            entry.skipped = in_flight + forgotten
        progress.end()
        self.stdout.write(f"{self.done} {self._in_words(entry.count)} {which}.")
        self._say_skipped("Skipped", forgotten, 0)
        if first.in_flight:
            raise CommandError(
                f"Skipped {self._in_words(in_flight)} that a relay or a worker has taken. Run"
                " this command again in a moment.",
                returncode=LEFT_ALONE,
            )
        if done.in_flight:
            raise CommandError(
                f"Skipped {self._in_words(done.in_flight)} that a handler is running. If the handler"
                " fails, run this command again. To interrupt it, use outbox_stop.",
                returncode=LEFT_ALONE,
            )
        if not (entry.count or forgotten) and not options["status"]:
            self.stdout.write("To select waiting deliveries, add --status pending.")

    def _action_for(self, selection: Selection) -> Action:
        if Status.DISCARDED not in selection.statuses:
            action = type(self).action
            return REQUEUE_NAMED if action is REQUEUE and selection.names_ids else action
        if len(selection.statuses) > 1:
            raise CommandError("--status discarded cannot be combined with another status.")
        return RESTORE

    def _destinations(self, selection: Selection, options: dict[str, Any]) -> list[Destination]:
        """Return the consumers or the publisher whose deliveries the options select."""
        if options["consumer"] is not None:
            return [consumer_named(options["consumer"].strip())]
        if not (selection.tasks or _names_delivered_calls(selection)):
            return []
        runners = [it for it in operable_destinations() if it.runs_tasks]
        return runners + destinations_of_tasks(selection.tasks, outbox_alias())

    def _in_outbox(
        self, selection: Selection, destination: Destination, options: dict[str, Any]
    ) -> MessageSearch | None:
        """Return a search for the selected calls without a delivery, or None unless tasks are selected."""
        if options["consumer"] and not destination.runs_tasks:
            return None
        own = is_call(destination.name) if options["consumer"] else Q()
        return selection.search(self.action.takes, own, is_tried=self.action.is_for_tried)

    def _preview_deliveries(
        self, selected: SelectedDeliveries, calls: MessageSearch | None, which: str
    ) -> None:
        groups = Counter[MessageGroup]()
        rows = selected.changeable().values_list("status", "topic", "last_error").order_by()
        for status, topic, error, number in rows.annotate(Count("id")).iterator():
            groups[MessageGroup(status, topic, error.partition("\n")[0].strip()[:100])] += number
        for batch in calls.batches() if calls else ():
            free = (each for each in batch.matches if not each.is_in_flight)
            groups.update(
                MessageGroup(it.status, it.topic, it.error.partition("\n")[0]) for it in free
            )
        self.stdout.write(f"Would {self.action.name} {self._in_words(groups.total())} {which}.")
        for line in largest_groups(groups):
            self.stdout.write(line)
        self._say_skipped("Would skip", selected.forgotten(), 0)
        if running := selected.running():
            self.stdout.write(f"Would skip {self._in_words(running)} that a handler is running.")

    def _in_words(self, number: int) -> str:
        one, several = self._nouns
        return f"{number:,} {one if number == 1 else several}"

    def _mention_similar(self, names: tuple[str, ...]) -> None:
        """Suggest a task for each name that looks mistyped. It is no error, because a task may be gone."""
        declared = declared_durable_tasks() if names else set()
        for name in sorted(
            {fitting_topic(it) for it in names if not consumer_of_task(it)} - declared
        ):
            longer = sorted(each for each in declared if each.endswith(f".{name}"))
            # The name may be that of a Django task, and those are not registered anywhere.
            close = [] if task_backends() else get_close_matches(name, declared, cutoff=0.9)
            if similar := longer or close:
                self.stderr.write(
                    f"No durable task is named {name!r}. Did you mean {similar[0]!r}?"
                )

    def _mention_pasted(self, given: str) -> None:
        """Suggest the correlation id that the admin's search would find. A change never guesses."""
        others = readings(given)[1:]
        for each in [given, *others] if others else ():
            if (
                Selection(correlation_id=each)
                .find(among=every_message(), most=1, seconds=1)
                .matches
            ):
                if each != given:
                    self.stderr.write(
                        f"--correlation-id is compared exactly. Did you mean {each!r}?"
                    )
                return

    def _mention_dead_letters(self, selection: Selection) -> None:
        of_message = selection.aggregate_type or selection.aggregate_id or selection.correlation_id
        if of_message or Status.DEAD not in selection.statuses or not uses_table():
            return
        table = DeadLetterTable(outbox_alias())
        if number := sum(table.matching(it, selection).count() for it in table.queues()):
            self.stdout.write(
                f"Dead letters from a broker that also match: {number:,}. This command does not change"
                f" them. Run outbox_dead_letters --{self.action.name} with the same filters."
            )

    def _mention_calls(self, calls: MessageSearch) -> None:
        if number := sum(len(batch.matches) for batch in calls.batches()):
            self.stdout.write(
                f"Calls in the outbox that also match: {number:,}. This command does not change them."
                f" To {self.action.name} them, run it again without --consumer, and with --task NAME."
            )

    def _mention_deliveries(
        self, selection: Selection, besides: Sequence[Destination] = ()
    ) -> None:
        """Say which deliveries match the same filters, because their messages count as published."""
        if not uses_deliveries(outbox_settings()):
            return
        others = operable_destinations().exclude(id__in=[it.id for it in besides])
        rows = SelectedDeliveries(self.action, selection, others).changeable()
        by_name = rows.values_list("destination__kind", "destination__name").annotate(
            number=Count("id")
        )
        if numbers := list(by_name.order_by("-number", "destination__name")):
            listed = [
                f"{shown_name(option_value(kind, name))} ({number:,})"
                for kind, name, number in numbers[:_NAMED]
            ]
            has_calls = any(name == DURABLE_CONSUMER for _kind, name, _number in numbers)
            if len(numbers) > _NAMED:
                listed.append(f"and {len(numbers) - _NAMED:,} more")
            self.stderr.write(
                f"Deliveries to these consumers also match: {', '.join(listed)}. To"
                f" {self.action.name} them, add --consumer NAME."
                + f" For durable tasks, add --consumer {DURABLE_CONSUMER}."
                * has_calls
            )
        # Dead letters, which include those of publishers, cannot be selected by these filters.
        of_message = selection.aggregate_type or selection.correlation_id
        if Status.DEAD in selection.statuses and not of_message:
            dead = DeadDeliveries.stored_in(outbox_alias())
            if (
                number := dead.destinations
                and dead.everywhere(selection).exclude(destination__in=besides).count()
            ):
                self.stderr.write(
                    f"Dead deliveries that also match: {number:,}. This command does not change them."
                    f" Run outbox_dead_letters --{self.action.name} with the same filters."
                )


def _names_delivered_calls(selection: Selection) -> bool:
    """Return whether ``--id`` names only calls of tasks, of which at least one has a delivery."""
    if not (selection.message_ids and has_deliveries(outbox_alias())):
        return False
    named = Q(message_id__in=selection.message_ids)
    deliveries = Delivery.objects.using(outbox_alias()).filter(named)
    return deliveries.exists() and not every_message().filter(named, ~is_call()).exists()


def _nouns(
    selection: Selection, destinations: Sequence[Destination], calls: MessageSearch | None
) -> tuple[str, str]:
    """Return what the output calls one and several of the selected rows."""
    if calls is None:
        return "delivery", "deliveries"
    if (selection.tasks and selection.topics) or not all(it.runs_tasks for it in destinations):
        return "message", "messages"
    return "call", "calls"
