"""Include the dead letters stored in the database in the statistics."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.operations.monitoring.extensions import StatusExtension

if TYPE_CHECKING:
    from django_outbox.operations.dead_letters.table import DeadLetterTable
    from django_outbox.operations.monitoring.flow import FlowRow
    from django_outbox.operations.monitoring.stats import Stats

#: The maximum number of stored dead letters that are counted for one queue. Only an index is read.
COUNTED: Final = 100_000
#: The number of a queue's newest stored dead letters from which the most frequent cause is
#: determined.
_SAMPLE: Final = 200


class StoredLettersStatus(StatusExtension):
    """Adds the dead letters in the database to the counts of those that are still on the broker."""

    def extend(self, stats: Stats, database: str) -> Stats:
        """Return a copy of the statistics whose dead-letter counts include those stored in the
        database.
        """
        from django_outbox.operations.dead_letters.queues import uses_table

        if not stats.dead_letters and not uses_table():
            return stats  # The project has no dead-letter queue.
        from django_outbox.operations.dead_letters.queues import IN_TABLE
        from django_outbox.operations.dead_letters.table import DeadLetterTable

        try:
            table = DeadLetterTable(database)
        except ImproperlyConfiguredOutbox, ImportError:  # The system checks report it.
            return stats
        numbers = dict(stats.dead_letters)
        flow = stats.flow
        for queue, (number, causes) in _figures(table).items():
            cause = max(causes, key=causes.__getitem__, default="")
            numbers[queue] = (numbers.get(queue) or 0) + number
            if queue not in stats.dead_letters:
                flow = tuple(_claiming(row, queue) for row in flow)
            flow = tuple(
                _with_stored(row, number, cause)
                if row.dead_letter_queue == queue.removesuffix(IN_TABLE)
                else row
                for row in flow
            )
        return replace(stats, dead_letters=numbers, flow=flow)


def _figures(table: DeadLetterTable) -> dict[str, tuple[int, Counter[str]]]:
    """Return the number of dead letters and their latest causes, for each queue that has any."""
    from django_outbox.databases import database_for
    from django_outbox.databases.bounded import ScalarQuery
    from django_outbox.operations.messages.selection import Selection

    database = database_for(table.alias)
    rows = {queue: table.matching(queue, Selection()) for queue in table.filled_queues()}
    latest = [each.order_by("-id").values_list("cause", flat=True) for each in rows.values()]
    causes = dict(zip(rows, database.id_lists(latest, _SAMPLE), strict=True))
    numbers = {queue: len(sample) for queue, sample in causes.items()}
    if large := [queue for queue, number in numbers.items() if number == _SAMPLE]:
        counted = [ScalarQuery(rows[each].order_by("id").values("id")[:COUNTED]) for each in large]
        _now, *totals = database.scalars(counted)
        numbers.update(zip(large, totals, strict=True))
    return {queue: (number, Counter(causes[queue])) for queue, number in numbers.items() if number}


def _claiming(row: FlowRow, queue: str) -> FlowRow:
    """Assign ``queue`` to the row if it holds the dead letters of that Celery queue."""
    from django_outbox.operations.monitoring.flow import QUEUE

    is_celerys = (row.kind, row.transport, row.dead_letter_queue) == (QUEUE, "celery", "")
    is_its_own = is_celerys and queue == f"{row.name}.dead"
    return replace(row, dead_letter_queue=queue) if is_its_own else row


def _with_stored(row: FlowRow, number: int, cause: str) -> FlowRow:
    from django_outbox.operations.monitoring.figures import Count

    # If the broker does not answer, it may have more.
    is_lower_bound = row.dead is None or number == COUNTED
    total = number + (row.dead.number if row.dead else 0)
    return replace(row, dead=Count(total, is_lower_bound), dead_cause=cause)
