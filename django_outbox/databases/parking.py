"""Find the messages and deliveries that a pause hides from claims.

A relay or a worker *parks* a row by setting ``is_paused``. The row stays pending and keeps its due time. The
indexes of pending rows have that column before the due time, so a query that names it never reads parked
rows.

With a condition on the topic, every claim would read the whole paused backlog. A new status would
make MariaDB copy the table, and every query for unfinished work would need two statuses. A due time
far ahead would mislead somebody who reads the table with SQL, and postponing each message would
lose the order. The cost of the flag is that each paused row is written twice more, and that a claim
takes several statements during a pause.
"""

from __future__ import annotations

from typing import Final

from django.db.models import Q

from django_outbox.databases.clock import DatabaseNow

#: Filters for the pending messages or deliveries that are not parked, and are due now or later.
IS_DUE: Final = Q(is_paused=False, available_at__lte=DatabaseNow())
IS_DUE_LATER: Final = Q(is_paused=False, available_at__gt=DatabaseNow())

# For each given row, the first parked row of its aggregate that was never attempted, and the first that was. The
# comparisons are written as ranges, so that only the indexes by aggregate have the requested order. The last
# condition is evaluated once, and saves these lookups if no row is parked.
FIRST_PARKED: Final = """
SELECT (
    SELECT id FROM {table} AS other {by_aggregate}
    WHERE status = 'pending' AND attempts = 0 AND aggregate_id <> ''
        AND {from_first_parked} AND aggregate_type = one.aggregate_type AND is_paused = TRUE AND NOT {unordered}
    ORDER BY aggregate_id, aggregate_type, is_paused, available_at, id LIMIT 1
), (
    SELECT id FROM {table} AS other {by_aggregate}
    WHERE status = 'pending' AND attempts > 0 AND aggregate_type = one.aggregate_type
        AND {same_id} AND is_paused = TRUE AND NOT {unordered}
    ORDER BY aggregate_id, id LIMIT 1
)
FROM {table} AS one WHERE id IN ({ids}) AND (
    SELECT id FROM {table} AS other {by_due_time} WHERE status = 'pending' AND is_paused = TRUE
    ORDER BY available_at LIMIT 1
) IS NOT NULL
"""
_SAME_ID: Final = "aggregate_id = one.aggregate_id"
#: The conditions that are inserted into the ``FIRST_PARKED`` template. Only PostgreSQL needs them
#: written as ranges.
PARKED_WORDS: Final = {"from_first_parked": _SAME_ID, "same_id": _SAME_ID}
POSTGRESQL_PARKED_WORDS: Final = {
    "from_first_parked": "(aggregate_id, aggregate_type, is_paused)"
    " >= (one.aggregate_id, one.aggregate_type, TRUE) AND aggregate_id <= one.aggregate_id",
    "same_id": "aggregate_id BETWEEN one.aggregate_id AND one.aggregate_id",
}
