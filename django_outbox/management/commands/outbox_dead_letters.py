"""``manage.py outbox_dead_letters``: manage messages that this service's consumers dead-lettered."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from math import inf
from typing import Any, Final

from django.core.management.base import CommandError

from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import is_secondary, outbox_alias
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.management import dead_letters as listing
from django_outbox.management.actions import ActionCommand, Part, refuse_problems
from django_outbox.management.arguments import (
    HOW_FILTERS_COMBINE,
    add_shared_filters,
    aggregate_hint,
    aggregate_name,
    not_empty,
    parse_selection,
)
from django_outbox.management.elsewhere import Elsewhere
from django_outbox.management.output import lines
from django_outbox.models import AuditEntry, Status
from django_outbox.operations.audit import audited, described
from django_outbox.operations.dead_letters.actions import FoundLetters, shortfall
from django_outbox.operations.dead_letters.brokers import dead_letters
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.mover import move_queue, problem_of
from django_outbox.operations.dead_letters.queues import (
    IN_TABLE,
    broker_queues,
    dead_letter_queues,
    keeps_in_table,
)
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.operations.messages.changes import DISCARD, REQUEUE
from django_outbox.operations.messages.faults import fault_groups
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.receivers import broker_queues as consumed_queues
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.database import select_rows
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.letters import SelectedLetters
from django_outbox.operations.selected.warnings import risk_warnings, warnings_about
from django_outbox.transports.dead_letters import Decision
from django_outbox.transports.places import end_places_by_id

#: How many ids are listed for each reason and topic. ``-v 2`` lists all that were read.
_NAMED: Final = 3
_WITH_IDS: Final = "The same deliveries with their ids, by --queue:"
_WITHOUT_IDS: Final = "To list the messages of a consumer, add --queue NAME."


class Command(ActionCommand):
    """Lists, shows, requeues or discards the dead letters that match the filters."""

    help = (
        "Lists the messages that this service's consumers dead-lettered, grouped by reason"
        " and topic. Use --id to show a message with its personal data masked, --requeue to"
        " deliver messages again, or --discard to discard them."
    )
    subject = "dead_letters"

    _with_brokers: bool

    def add_selection(self, parser: ArgumentParser) -> None:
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
            help="Discard the messages. Only dead deliveries can be restored. Requires --reason.",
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

    def handle(self, *args: Any, **options: Any) -> None:
        # This is decided now, because --database can activate the tenant of that database.
        self._with_brokers = confined_tenant() is None
        super().handle(*args, **options)

    def run(self) -> None:
        options = self.options
        selection = _selection(options)
        names = options["queue"] or ()
        is_main = not is_secondary(outbox_alias())
        if options["move"]:
            if is_main:
                self._move(names, selection)
            return
        is_named = any(
            name.startswith(("consumer:", "publisher:")) or name.endswith(IN_TABLE)
            for name in names
        )
        is_for_deliveries = bool(
            selection.aggregate_type or selection.aggregate_id or selection.location
        )
        stores = AllDeadLetters(
            needs_database=is_named or is_for_deliveries or not self._with_brokers,
            with_brokers=self._with_brokers,
        )
        if not self._with_brokers and broker_queues():
            self.stderr.write(
                "The dead letters that are still on a broker are left out, because its queues serve"
                " all tenants. To include them, run this command while no tenant is active."
            )
        if not is_main and not (names := stores.in_tables(names)):
            self.say(["No such dead letters are stored here."])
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
            raise CommandError("The settings have no queue. Name one with --queue.")
        self.action = DISCARD if options["decision"] is Decision.DISCARD else REQUEUE
        show_or_change = self._change if options["decision"] else self._show
        has_matched = show_or_change(stores, queues, selection)
        blocked = []
        if selection.aggregate_type or selection.aggregate_id:
            unnamed = replace(selection, aggregate_type="", aggregate_id="")
            dead = stores.deliveries.everywhere(unnamed, queues)
            blocked = list(listing.placeholder_lines(dead, selection))
            self.say(blocked)
        if not (has_matched or blocked):
            places = ", ".join(map(shown_name, queues))
            self.say([f"No dead letters in {places} ({selection.describe()})."])
            self.say(_why_none(selection, has_deliveries=bool(of_deliveries)))
        elif options["dry_run"] or selection.since or selection.until:
            self.say([f"Selected: {selection.describe()}."])
        if not (options["decision"] and selection.message_ids) and self._has_in_outbox(selection):
            if not options["decision"]:  # A list must not suggest a change.
                options = options | {"dry_run": True}
            self.say(filter(None, [Elsewhere(self.action, selection, options).dead_in_outbox()]))

    def _has_in_outbox(self, selection: Selection) -> bool:
        """Return whether the filters apply to the outbox too, and match a dead message there."""
        if self.options["queue"] or selection.cause or selection.location:
            return False
        with suppress(Exception):  # The database may be down, or the project may have none.
            return selection.messages().dead().exists()
        return False

    def _change(self, stores: AllDeadLetters, queues: Sequence[str], selection: Selection) -> bool:
        """Requeue or discard the dead letters, and return whether any have matched."""
        consent = Consent.implied_by(selection)
        logged = f"{', '.join(queues)}: {described(selection)}"
        if self.options["include_forgotten"]:
            consent = replace(consent, forgotten=Include.ALL)
            logged += ", including forgotten ones"
        if of_deliveries := [each for each in queues if each in stores.deliveries.destinations]:
            rows = stores.deliveries.everywhere(selection, of_deliveries)
            deliveries = SelectedDeliveries(self.action, rows, consent)
            self.say(risk_warnings(deliveries))
            self.say(warnings_about(self.action, every_message().none(), deliveries))
            if self.options["dry_run"]:
                self.audience.add_deliveries(self.action.verb, deliveries.changeable())
        letters = SelectedLetters.in_each(self.action, stores, queues, selection, consent)
        parts = [Part.of_letters(each) for each in letters]
        if self.action is DISCARD and self.options["dry_run"] and len(of_deliveries) < len(queues):
            self.say(["A dead letter from a broker cannot be restored after its discard."])
        if selection.message_ids and self._has_in_outbox(selection):
            dead = replace(selection, statuses=frozenset({Status.DEAD}))
            in_outbox = replace(select_rows(self.action, dead), deliveries=None)
            self.say(in_outbox.warnings())
            parts.append(Part(in_outbox, "in the outbox"))
        has_matched = self.carry_out(parts, selection.message_ids, logged)
        if self.action is DISCARD and not (has_matched or self.options["dry_run"]):
            return self._end_places(selection)
        return has_matched

    def _end_places(self, selection: Selection) -> bool:
        """End the places of the named dead letters, which no longer exist. Return whether they had any."""
        ids = selection.message_ids
        if not ids or selection != Selection(message_ids=ids):
            return False
        names = self.options["queue"]
        ended = 0
        for queue in consumed_queues():
            is_named = not names or queue.name in names or queue.dead_letter_queue in names
            if is_named and queue.promises_order:
                ended += end_places_by_id(queue.name, queue.readers(all_consumers()), ids)
        if ended:
            self.say(["Later events no longer wait for these ids. Requeue those that have waited."])
        return bool(ended)

    def _show(self, stores: AllDeadLetters, queues: Sequence[str], selection: Selection) -> bool:
        """List the dead letters, or show those that are named. Return whether any have matched."""
        unlisted = sorted(queues, key=stores.is_on_broker)
        of_deliveries = [each for each in queues if each in stores.deliveries.destinations]
        is_verbose = self.options["verbosity"] > 1
        has_matched = False
        if of_deliveries and not selection.message_ids:
            groups = fault_groups(stores.deliveries.everywhere(selection, of_deliveries))
            is_detailed = is_verbose or bool(self.options["queue"] or selection.aggregate_id)
            has_ids = is_detailed or len({each.name for each in groups}) <= _NAMED
            if groups:
                has_matched = True
                self.say(listing.table(groups, is_complete=is_detailed))
                self.say(["", _WITH_IDS] if has_ids else [_WITHOUT_IDS])
            if not (groups and has_ids):
                unlisted = [each for each in unlisted if each not in of_deliveries]
        problems = []
        for queue in unlisted:
            try:
                found = stores.store_of(queue).find(
                    queue,
                    selection,
                    with_bodies=bool(selection.message_ids),
                    asks_inboxes=stores.is_on_broker(queue) and not selection.message_ids,
                )
            except DeadLettersUnavailable as error:
                problems.append(str(error))
                continue
            has_matched |= bool(found.letters) or found.is_cut
            self.say(self._lines(found, selection, stores.deliveries))
            problems.append(shortfall(queue, found.visit))
        if any(problems):
            raise CommandError(lines(filter(None, problems)))
        return has_matched

    def _lines(
        self, found: FoundLetters, selection: Selection, deliveries: DeadDeliveries
    ) -> Iterator[str]:
        ids = [each.id for each in found.letters]
        is_delivery = found.queue in deliveries.destinations
        aggregates = {}
        if is_delivery and ids:
            dead = deliveries.matching(found.queue, Selection(message_ids=tuple(ids)))
            aggregates = listing.with_waiting(listing.aggregates_of(ids), dead)
        if selection.message_ids:
            for letter in found.letters:
                facts = [f"  about     {aggregates[letter.id]}"] if letter.id in aggregates else []
                if is_delivery:
                    facts += listing.history(letter.id)
                yield from listing.letter_lines(found.queue, letter, facts)
        elif found.letters:
            named = sys.maxsize if self.options["verbosity"] > 1 else _NAMED
            yield from listing.queue_lines(found, named, aggregates)
            if handled := found.visit.handled:
                yield f"Handled since by all consumers: {handled:,}. A requeue only removes those."
        if found.is_cut and not found.letters:
            yield (
                f"Only the first {found.visit.seen:,} of {found.visit.total:,} dead letters in"
                f" {shown_name(found.queue)} were inspected. A requeue or a discard reads them all."
            )

    def _move(self, names: Sequence[str], selection: Selection) -> None:
        if not keeps_in_table():
            raise CommandError("--move requires OUTBOX['CONSUMERS']['DEAD_LETTERS_IN'] = 'table'.")
        if selection != Selection():
            raise CommandError("--move moves whole queues. Remove the filters except --queue.")
        chosen = dead_letters().queues(names)
        for name in chosen:
            if name not in dead_letter_queues():
                raise CommandError(f"The queue {name!r} is not in the settings. Add it there.")
        if self.options["dry_run"]:
            for name, number in dead_letters().count(chosen).items():
                many = "an unknown number" if number is None else message_count_text(number)
                self.say([f"Would move {many} from {name} to the table."])
            return
        reason = self.options["reason"]
        with audited("dead_letters.move", ", ".join(chosen), reason=reason) as entry:
            refuse_problems(entry, [it for name in chosen if (it := self._move_queue(name, entry))])

    def _move_queue(self, name: str, entry: AuditEntry) -> str:
        """Move one queue's dead letters to the table. Return a problem's description, or ""."""
        queue = dead_letter_queues()[name]
        moved = 0
        while True:
            visit = move_queue(queue)
            moved += visit.moved
            entry.count += visit.moved
            self.progress(moved)
            if not visit.moved or visit.seen >= visit.total or visit.interruption:
                break
        self.say([f"Moved {message_count_text(moved)} from {name} to the table."])
        if problem := problem_of(visit):
            return f"Could not move every dead letter from {name!r}: {problem}"
        if visit.total and not visit.seen:
            return f"Another process is listing or moving {name!r}. Try again later."
        return ""


def _why_none(selection: Selection, *, has_deliveries: bool) -> Iterator[str]:
    """Yield lines that may explain why no dead letter matches."""
    yield from aggregate_hint(selection)
    if selection.tasks and broker_queues():
        yield (
            "On a broker, --task finds only Celery's messages. The dead letters of outbox_consume name"
            " no task, so select them with --queue and --topic."
        )
    for message_id in selection.message_ids if has_deliveries else ():
        if changes := list(listing.history(message_id)):
            yield from (str(message_id), *changes)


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
    if options["include_forgotten"] and options["decision"] is not Decision.REQUEUE:
        raise CommandError("--include-forgotten can only be used with --requeue.")
    return selection
