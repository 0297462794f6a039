"""The lines in which ``outbox_dead_letters`` lists dead letters, as the admin's pages do."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.names import shown_name, with_kind
from django_outbox.foundation.logs.times import in_words, shown
from django_outbox.management.unmatched import placeholder_text
from django_outbox.models import Delivery
from django_outbox.operations.audit import entries
from django_outbox.operations.audit_trail import changes_of
from django_outbox.operations.dead_letters import placeholders
from django_outbox.operations.dead_letters.actions import FoundLetters
from django_outbox.operations.dead_letters.reading import content
from django_outbox.operations.messages.faults import FaultGroup, summarised
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.monitoring.blocking import among_deliveries
from django_outbox.transports.dead_letters import DeadLetter


def table(groups: Sequence[FaultGroup], *, is_complete: bool) -> Iterator[str]:
    """Yield one table of the groups, largest first. Rare errors are merged unless it ``is_complete``."""
    yield f"Dead deliveries: {message_count_text(sum(each.number for each in groups))}"
    for each in groups if is_complete else summarised(groups):
        error = f"{each.other_errors:,} other errors" if each.other_errors else each.fault
        since = f"  since {shown(each.since)}" if each.since else ""
        yield f"{each.number:>10,}  {with_kind(each.kind, each.name)}  {error}{since}"


def aggregates_of(ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the aggregate of each of these messages that has one, as ``--aggregate`` takes it."""
    rows = every_message().filter(message_id__in=ids).exclude(aggregate_id="")
    columns = ("message_id", "aggregate_type", "aggregate_id")
    return {message_id: ":".join(names) for message_id, *names in rows.values_list(*columns)}


def with_waiting(aggregates: Mapping[UUID, str], dead: QuerySet[Delivery]) -> dict[UUID, str]:
    """Add to the text about each of the dead deliveries how many later events wait for it."""
    texts = {**aggregates, **placeholders.aggregates_of(dead)}
    for letter in among_deliveries(dead):
        events = "event waits" if letter.waiting == 1 else "events wait"
        about = texts.get(letter.message_id, "")
        texts[letter.message_id] = f"{about}  ({letter.waiting:,} later {events})".lstrip()
    return texts


def placeholder_lines(dead: QuerySet[Delivery], selection: Selection) -> Iterator[str]:
    """Yield a line for each placeholder among the dead deliveries that blocks a selected aggregate."""
    for message_id, name in placeholders.aggregates_of(dead).items():
        kind, _, key = name.partition(":")
        if selection.aggregate_type in ("", kind) and selection.aggregate_id in ("", key):
            for first in dead.filter(message_id=message_id)[:1]:
                yield f"{name} is blocked by a dead delivery that {placeholder_text(first)}"


def history(message_id: UUID) -> Iterator[str]:
    """Yield a line for each requeue or discard that has included the message."""
    for change, entry in changes_of([message_id], entries()):
        place = f" for {shown_name(change.place)}" if change.place else ""
        reason = f": {entry.reason}" if entry.reason else ""
        yield f"  {change.change:<9} {shown(change.changed_at)}, by {entry.actor}{place}{reason}"


def queue_lines(found: FoundLetters, named: int, aggregates: Mapping[UUID, str]) -> Iterator[str]:
    """Yield lines that group the dead letters by topic and reason, largest group first.

    Each group lists the ids of up to ``named`` of its oldest dead letters.
    """
    visit = found.visit
    among = f" among the first {visit.seen:,} of {visit.total:,}" if found.is_cut else ""
    yield f"{found.queue}: {message_count_text(found.matching)}{among}"
    if any(cause for cause, _ in found.causes):
        causes = (f"{cause or 'not recorded'} {number:,}" for cause, number in found.causes)
        yield f"{'':>10}  by cause: {', '.join(causes)}"
    of_group: defaultdict[tuple[str, str, str], list[DeadLetter]] = defaultdict(list)
    for letter in found.letters:
        of_group[letter.topic, letter.reason, letter.task].append(letter)
    for group in found.groups:
        yield f"{group.number:>10,}  {group.topic}  {group.reason}"
        letters = of_group[group.topic, group.reason, group.task][:named]
        for each in letters:
            about = aggregates.get(each.id, "")
            yield f"{'':>10}    {each.id}  {_age(each.given_up_at)}  {about}".rstrip()
        if more := group.number - len(letters):
            which = f"and {more:,} more, the last one" if letters else "the last one"
            yield f"{'':>10}    {which} {_age(group.latest)}"
    if others := found.matching - sum(group.number for group in found.groups):
        yield f"{others:>10,}  with other topics or reasons"


def letter_lines(queue: str, letter: DeadLetter, facts: Sequence[str]) -> Iterator[str]:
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
