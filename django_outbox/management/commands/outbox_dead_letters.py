"""``manage.py outbox_dead_letters``: manage messages that this service's consumers dead-lettered."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from shlex import quote
from typing import Any, Final
from uuid import UUID

from django.core.management.base import CommandError

from django_outbox.conf import has_durable_setting
from django_outbox.databases import is_secondary, outbox_alias
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.logs import message_count_text
from django_outbox.logs.names import shown_name
from django_outbox.logs.times import in_words, shown
from django_outbox.management import dead_deliveries
from django_outbox.management.arguments import (
    HOW_FILTERS_COMBINE,
    ProgressLine,
    add_database_argument,
    add_shared_filters,
    aggregate_name,
    errors_in_words,
    not_empty,
    parse_selection,
)
from django_outbox.management.outboxes import in_each_outbox
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import AuditEntry, AuditOutcome
from django_outbox.operations.audit import audited, described
from django_outbox.operations.dead_letters.actions import (
    FoundLetters,
    SearchableStore,
    content,
    dead_letters,
    shortfall,
    unsent_of,
)
from django_outbox.operations.dead_letters.inboxes import forgotten_text
from django_outbox.operations.dead_letters.mover import move_queue, problem_of
from django_outbox.operations.dead_letters.queues import (
    IN_TABLE,
    ON_BROKER,
    broker_queues,
    dead_letter_queues,
    keeps_in_table,
)
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.operations.messages.faults import fault_groups
from django_outbox.operations.messages.selection import Selection
from django_outbox.startup.parts import uses_celery
from django_outbox.transports.dead_letters import DeadLetter, Decision, Visit

#: How many ids are listed for each reason and topic. ``-v 2`` lists all that were read.
_NAMED: Final = 3
_DONE: Final = {Decision.REQUEUE: "Requeued", Decision.DISCARD: "Discarded"}


class Command(OutboxCommand):
    """Lists, shows, requeues or discards the dead letters that match the filters."""

    help = (
        "Lists the messages that this service's consumers dead-lettered, grouped by reason"
        " and topic. Use --id to show a message with its personal data masked, --requeue to"
        " deliver messages again, or --discard to delete them."
    )

    _has_written = False

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--queue",
            nargs="+",
            action="extend",
            metavar="NAME",
            help="A queue from the settings, or any queue that holds dead letters. Write PUBLISHER:NAME to"
            " choose the queue of one Kafka publisher. For dead deliveries in the database, write"
            " consumer:NAME or publisher:ALIAS, or only the name. Default: all of them.",
        )
        group = parser.add_argument_group("which dead letters", HOW_FILTERS_COMBINE)
        add_shared_filters(group, error="the reason", moment="Dead-lettered")
        group.add_argument(
            "--cause",
            default="",
            metavar="CODE",
            help="The stored cause of the failure, for example raised or missing_key.",
        )
        group.add_argument(
            "--aggregate",
            type=aggregate_name,
            metavar="TYPE[:ID]",
            help="Select the dead deliveries of one aggregate, or of all aggregates of one type. A"
            " broker's dead letters are left out.",
        )
        group.add_argument(
            "--location",
            type=not_empty,
            metavar="FILE:LINE",
            help="Select the dead deliveries whose exception was raised in this line, as the list"
            " shows it. A broker's dead letters are left out.",
        )
        group.add_argument(
            "--all",
            action="store_true",
            help="With --requeue or --discard: select all dead letters.",
        )
        what = parser.add_mutually_exclusive_group()
        what.add_argument(
            "--requeue",
            action="store_const",
            dest="decision",
            const=Decision.REQUEUE,
            help="Move the messages back to their original queue and reset their attempts.",
        )
        what.add_argument(
            "--discard",
            action="store_const",
            dest="decision",
            const=Decision.DISCARD,
            help="Give up the messages permanently. Requires --reason.",
        )
        what.add_argument(
            "--move",
            action="store_true",
            help="Move the dead letters from the brokers to the table now, as consumer processes"
            " do. Requires OUTBOX['CONSUMERS']['DEAD_LETTERS_IN'] = 'table'.",
        )
        parser.add_argument(
            "--include-forgotten",
            action="store_true",
            help="With --requeue: also send the messages that are so old that an inbox may have"
            " forgotten handling them. Their effects may be repeated.",
        )
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="With --requeue, --discard or --move: show how many dead letters match, without"
            " changing them.",
        )
        parser.add_argument(
            "--reason",
            default="",
            help="A note that is logged with the action. Do not include personal data.",
        )
        add_database_argument(parser)

    @in_each_outbox
    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        selection = _selection(options)
        if options["include_forgotten"] and options["decision"] is not Decision.REQUEUE:
            raise CommandError("--include-forgotten can only be used with --requeue.")
        names = options["queue"] or ()
        self._has_written, is_main = False, not is_secondary(outbox_alias())
        if options["move"]:
            if is_main:
                self._move(names, selection, options)
            return
        is_named = any(
            name.startswith(("consumer:", "publisher:")) or name.endswith(IN_TABLE)
            for name in names
        )
        is_for_deliveries = bool(
            selection.aggregate_type or selection.aggregate_id or selection.location
        )
        stores = AllDeadLetters(needs_database=is_named or is_for_deliveries)
        if not is_main and not (names := stores.in_tables(names)):
            self.stdout.write("No such dead letters are stored here.")
            return
        if stores.table and options["decision"] is None and not options["dry_run"]:
            end_handled(stores.table.alias, inf)
        queues = stores.queues(names)
        of_deliveries = [each for each in queues if each in stores.deliveries.destinations]
        if is_for_deliveries and not (queues := tuple(of_deliveries)):
            raise CommandError(
                "--aggregate and --location work only for the dead deliveries of the database"
                " transport. For a broker's dead letters, use --id, --topic or --error."
            )
        if not queues:
            raise CommandError(
                "No queues are configured in the settings. Specify one with --queue."
            )
        decision, which = options["decision"], f"{', '.join(queues)}: {described(selection)}"
        which += ", including forgotten ones" * options["include_forgotten"]
        self._requeued = defaultdict[str, set[UUID]](set)
        visit = partial(self._visit, stores, selection, options)
        if decision is Decision.REQUEUE and of_deliveries:
            rows = stores.deliveries.everywhere(selection, of_deliveries)
            for warning in dead_deliveries.requeue_warnings(rows, selection):
                self._write(warning)
        is_listing = decision is None and not selection.message_ids
        summed_up = self._table(stores, of_deliveries, selection, options) if is_listing else ()
        _in_each(
            sorted((each for each in queues if each not in summed_up), key=stores.is_on_broker),
            visit,
            decision.name.lower() if decision else "",
            which,
            options,
        )
        if self._has_written and options["dry_run"]:
            self.stdout.write(f"Selected: {selection.describe()}.")
        if not self._has_written:
            self.stdout.write(
                f"No dead letters in {', '.join(map(shown_name, queues))} ({selection.describe()})."
            )
            for line in _why_none(selection, has_deliveries=bool(of_deliveries)):
                self.stdout.write(lines([line]))

    def _table(
        self,
        stores: AllDeadLetters,
        queues: Sequence[str],
        selection: Selection,
        options: dict[str, Any],
    ) -> Sequence[str]:
        """Write one table of the dead deliveries in these queues. Return those that need no list."""
        if not queues:
            return ()
        groups = fault_groups(stores.deliveries.everywhere(selection, queues))
        is_detailed = options["verbosity"] > 1 or bool(options["queue"] or selection.aggregate_id)
        if not groups:
            return queues
        self._write(lines(dead_deliveries.table(groups, is_complete=is_detailed)))
        if is_detailed or len({each.name for each in groups}) <= _NAMED:
            self._write(lines(["", "The same deliveries with their ids, by --queue:"]))
            return ()
        self._write("To list the messages of a consumer, add --queue NAME.")
        return queues

    def _move(self, names: Sequence[str], selection: Selection, options: dict[str, Any]) -> None:
        if not keeps_in_table():
            raise CommandError("--move requires OUTBOX['CONSUMERS']['DEAD_LETTERS_IN'] = 'table'.")
        if selection != Selection():
            raise CommandError("--move moves whole queues. Remove the filters except --queue.")
        if not broker_queues() and dead_letter_queues():
            raise CommandError("On Redis, only Celery workers move dead letters. Start a worker.")
        chosen = dead_letters().queues(names)
        for name in chosen:
            if name not in dead_letter_queues():
                raise CommandError(f"The queue {name!r} is not in the settings. Add it there.")
        if options["dry_run"]:
            for name, number in dead_letters().count(chosen).items():
                many = "an unknown number" if number is None else message_count_text(number)
                self._write(f"Would move {many} from {name} to the table.")
            return
        _in_each(chosen, partial(self._move_queue, options), "move", ", ".join(chosen), options)

    def _move_queue(self, options: dict[str, Any], name: str, entry: AuditEntry) -> str:
        """Move one queue's dead letters to the table. Return a problem's description, or ""."""
        queue, moved = dead_letter_queues()[name], 0
        with ProgressLine(self.stderr, options["verbosity"]) as progress:
            while True:
                visit = move_queue(queue)
                moved, entry.count = moved + visit.moved, entry.count + visit.moved
                progress(moved)
                if not visit.moved or visit.seen >= visit.total or visit.interruption:
                    break
        self._write(f"Moved {message_count_text(moved)} from {name} to the table.")
        if problem := problem_of(visit):
            return f"Could not move every dead letter from {name!r}: {problem}"
        if visit.total and not visit.seen:
            return f"Another process is listing or moving {name!r}. Try again later."
        return ""

    def _visit(
        self,
        stores: AllDeadLetters,
        selection: Selection,
        options: dict[str, Any],
        queue: str,
        entry: AuditEntry,
    ) -> str:
        """List, show, requeue or discard the dead letters of one queue, as the options say.

        Return a description of any problem, or an empty string.
        """
        store, decision, verbosity = (
            stores.store_of(queue),
            options["decision"],
            options["verbosity"],
        )
        if store is stores.deliveries and decision is Decision.REQUEUE:
            store = replace(stores.deliveries, is_for_requeue=True)
        # A message that is requeued from the table can fail again before the broker's queue is read.
        requeued = self._requeued[queue.removesuffix(ON_BROKER).removesuffix(IN_TABLE)]
        selection = replace(selection, except_ids=frozenset(requeued))
        include = options["include_forgotten"] or None
        try:
            if decision is Decision.DISCARD and (problem := _ambiguity(store, queue, selection)):
                return problem
            if decision is not None and not options["dry_run"]:
                with ProgressLine(self.stderr, verbosity) as progress:
                    visit = store.change(
                        queue,
                        selection,
                        decision,
                        reason=options["reason"],
                        progress=progress,
                        include_forgotten=include,
                    )
                requeued |= visit.requeued_ids
                done = visit.requeued + visit.discarded
                entry.count += done
                entry.skipped += visit.refused.total() + visit.forgotten
                if done:
                    self._write(
                        f"{_DONE[decision]} {message_count_text(done)} from {shown_name(queue)}."
                    )
                self._explain_unsent(queue, visit, "Removed", "Skipped")
                return shortfall(queue, visit)
            is_shown = bool(selection.message_ids) and decision is None
            asks = decision is Decision.REQUEUE and bool(unsent_of(selection, include))
            asks |= decision is None and not is_shown and stores.is_on_broker(queue)
            found = store.find(queue, selection, with_bodies=is_shown, asks_inboxes=asks)
        except DeadLettersUnavailable as error:
            return str(error)
        is_delivery = queue in stores.deliveries.destinations
        ids = [each.id for each in found.letters]
        aggregates = dead_deliveries.aggregates_of(ids) if is_delivery and ids else {}
        if is_shown:
            for letter in found.letters:
                facts = [f"  about     {aggregates[letter.id]}"] if letter.id in aggregates else []
                facts += dead_deliveries.history(letter.id) if is_delivery else ()
                self._write(lines(_page(queue, letter, facts)))
        elif found.letters:
            if decision is not None:
                visit = replace(found.visit, forgotten=0) if include else found.visit
                changed = found.matching - visit.forgotten - visit.handled
                number = "at least " * found.is_cut + message_count_text(changed)
                self._write(f"Would {decision.name.lower()} {number} from {shown_name(queue)}.")
                self._explain_unsent(queue, visit, "Would remove", "Would skip")
            self._write(lines(_list(found, sys.maxsize if verbosity > 1 else _NAMED, aggregates)))
            if decision is None and found.visit.handled:
                self._write(
                    f"Handled since by all consumers: {found.visit.handled:,}. A requeue only removes those."
                )
        if found.is_cut and (decision is not None or not found.letters):
            self._write(
                f"Only the first {found.visit.seen:,} of {found.visit.total:,} dead letters in {shown_name(queue)}"
                " were inspected. A requeue or a discard reads all of them, and may find more."
            )
        return shortfall(queue, found.visit)

    def _explain_unsent(self, queue: str, visit: Visit, removed: str, skipped: str) -> None:
        if visit.handled:
            number = message_count_text(visit.handled)
            self._write(
                f"{removed} {number} from {shown_name(queue)} that all consumers have handled since."
            )
        if visit.forgotten:
            self._write(
                f"{skipped} {message_count_text(visit.forgotten)} in {shown_name(queue)}."
                f" {forgotten_text(visit.forgotten)} To accept that, add --include-forgotten."
            )

    def _write(self, text: str) -> None:
        self._has_written = True
        self.stdout.write(text)


def _in_each(
    queues: Sequence[str],
    work: Callable[[str, AuditEntry], str],
    verb: str,
    which: str,
    options: dict[str, Any],
) -> None:
    """Call ``work`` for each queue, and then raise a ``CommandError`` with the problems that it returned.

    The action ``verb`` is written to the audit log, unless it is empty or this is a dry run.
    """
    recorded = audited(f"dead_letters.{verb}", which, reason=options["reason"])
    with recorded if verb and not options["dry_run"] else nullcontext(AuditEntry()) as entry:
        if problems := [problem for queue in queues if (problem := work(queue, entry))]:
            entry.outcome = AuditOutcome.PARTIAL if entry.count else AuditOutcome.FAILED
            entry.details = " ".join(problems)
            raise CommandError(lines(problems))


def _why_none(selection: Selection, *, has_deliveries: bool) -> Iterator[str]:
    """Yield lines that may explain why no dead letter matches."""
    if selection.aggregate_type and not selection.aggregate_id:
        yield (
            f"{selection.aggregate_type!r} was read as the type of an aggregate. If it is an id, write"
            f" --aggregate TYPE:{selection.aggregate_type}."
        )
    if selection.tasks and broker_queues():
        yield (
            "On a broker, --task finds only Celery's messages. The dead letters of outbox_consume name"
            " no task, so select them with --queue and --topic."
        )
    is_known = False
    for message_id in selection.message_ids if has_deliveries else ():
        if changes := list(dead_deliveries.history(message_id)):
            is_known = True
            yield from (str(message_id), *changes)
    if selection.message_ids and not is_known and has_durable_setting():
        yield (
            "--id takes a message id. For the id of a Celery task, use outbox_requeue"
            f" --consumer {DURABLE_CONSUMER} --correlation-id TASK_ID, or outbox_discard with"
            " the same options. Add --dry-run to look first."
        )


def _ambiguity(store: SearchableStore, queue: str, selection: Selection) -> str:
    """Return a problem if an ``--id`` selects the dead letters of several Celery tasks, or else ""."""
    if not (selection.message_ids and uses_celery()):
        return ""
    tasks = defaultdict[UUID, set[str]](set)
    for letter in store.find(queue, selection, with_bodies=True).letters:
        tasks[letter.id].add(letter.task)
    for message_id, names in tasks.items():
        if len(names := names - {""}) > 1:
            return (
                f"Nothing was discarded from {queue!r}, because {message_id} has dead letters of several"
                f" tasks: {', '.join(sorted(names))}. Choose one with --task {quote(min(names))}, or in"
                " the admin."
            )
    return ""


def _selection(options: dict[str, Any]) -> Selection:
    """Return the selection of dead letters that the command's options describe.

    Raise ``CommandError`` if options contradict each other or a required option is missing.
    """
    # Use the local clock, because dead letters get their timestamps from the consumers' clocks.
    selection = parse_selection(options, lambda: datetime.now(UTC))
    if options["decision"] is not None and selection == Selection() and not options["all"]:
        raise CommandError(
            "No dead letters are selected. Give a filter (--id, --topic, --task, --aggregate,"
            " --error, --since, --until), or --all. To list them first, omit --requeue and --discard."
        )
    if options["decision"] is Decision.DISCARD and not (
        options["reason"].strip() or options["dry_run"]
    ):
        raise CommandError(
            "--discard deletes messages permanently and requires --reason, which is logged."
        )
    return selection


def _list(found: FoundLetters, named: int, aggregates: Mapping[UUID, str]) -> Iterator[str]:
    """Yield lines that group the dead letters by topic and reason, largest group first.

    Each group lists the ids of up to ``named`` of its oldest dead letters.
    """
    visit = found.visit
    among = f" among the first {visit.seen:,} of {visit.total:,}" if found.is_cut else ""
    yield f"{found.queue}: {message_count_text(found.matching)}{among}"
    if any(cause for cause, _ in found.causes):
        causes = (f"{cause or 'not recorded'} {number:,}" for cause, number in found.causes)
        yield f"{'':>10}  by cause: {', '.join(causes)}"
    of_group: defaultdict[tuple[str, str], list[DeadLetter]] = defaultdict(list)
    for letter in found.letters:
        of_group[letter.topic, letter.reason].append(letter)
    for group in found.groups:
        yield f"{group.number:>10,}  {group.topic}  {group.reason}"
        letters = of_group[group.topic, group.reason][:named]
        for each in letters:
            about = aggregates.get(each.id, "")
            yield f"{'':>10}    {each.id}  {_age(each.given_up_at)}  {about}".rstrip()
        if more := group.number - len(letters):
            which = f"and {more:,} more, the last one" if letters else "the last one"
            yield f"{'':>10}    {which} {_age(group.latest)}"
    if others := found.matching - sum(group.number for group in found.groups):
        yield f"{others:>10,}  with other topics or reasons"


def _page(queue: str, letter: DeadLetter, facts: Sequence[str]) -> Iterator[str]:
    """Yield lines with the details of one dead letter. Personal data is masked."""
    yield f"{letter.id}  {letter.topic}"
    yield f"  in        {queue}"
    yield f"  died      {_age(letter.given_up_at)}" + (
        f", by {shown_name(letter.queue)}" if letter.queue else ""
    )
    yield f"  because   {letter.reason}"
    yield from facts
    yield from content(letter).split("\n")


def _age(moment: datetime | None) -> str:
    if moment is None:
        return "at an unknown time"
    age = max(datetime.now(UTC) - moment, timedelta(0))
    return f"{shown(moment)}, {in_words(age)} ago"
