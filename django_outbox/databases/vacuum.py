"""Find what keeps PostgreSQL from removing old row versions.

Every message leaves several old versions behind. They can be removed only once no snapshot on the
server, or on a standby that sends feedback, can see them.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final, Literal, NamedTuple

from django.db import connections

#: A standby or a slot has no start time, so it is reported once it is this many transactions behind.
BEHIND = 100_000
#: The same for a slot that nobody is using.
BEHIND_UNUSED = 1_000
#: The least age at which a transaction of another database is reported.
OTHER_DATABASE_AGE = timedelta(minutes=1)

# A session in this database matters if it has a snapshot or a transaction id. One in another
# database matters if it has a transaction id, which becomes part of every snapshot. The text of a
# query is not read, because it may contain personal data.
_HOLDERS: Final = """
SELECT * FROM (
    SELECT 'session', pid::text, coalesce(application_name, ''), nullif(datname, current_database())::text,
        now() - xact_start, greatest(age(backend_xmin), age(backend_xid)) AS behind, state = 'active'
    FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'
        AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
        AND CASE WHEN datname = current_database()
            THEN (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL) AND xact_start < now() - %(own)s
            ELSE backend_xid IS NOT NULL AND xact_start < now() - %(other)s END
    UNION ALL
    SELECT 'prepared', gid, '', nullif(database, current_database())::text, now() - prepared, age(transaction), FALSE
    FROM pg_prepared_xacts WHERE prepared < now() - %(own)s
    UNION ALL
    SELECT 'slot', slot_name::text, '', NULL, NULL, age(xmin), active FROM pg_replication_slots
    WHERE age(xmin) >= CASE WHEN active THEN %(behind)s ELSE %(unused)s END
    UNION ALL
    SELECT 'standby', pid::text, coalesce(application_name, ''), NULL, NULL, age(backend_xmin), TRUE
    FROM pg_stat_replication WHERE age(backend_xmin) >= %(behind)s
) AS holder ORDER BY behind DESC LIMIT 10
"""


class VacuumHolder(NamedTuple):
    """Something that prevents vacuuming."""

    kind: Literal["session", "prepared", "slot", "standby"]
    name: str
    """The process id of a session or standby, or the name of a prepared transaction or slot."""
    application: str
    other_database: str | None
    age: timedelta | None
    transactions: int
    """How many transactions have begun on the server since the oldest one that it needs."""
    is_active: bool


def vacuum_holders(alias: str, older_than: timedelta) -> list[VacuumHolder]:
    """Return up to ten things that have prevented vacuuming for a long time, the oldest first.

    The list is empty on databases other than PostgreSQL. The sessions of other database users are
    visible only to a superuser or a member of ``pg_read_all_stats``.
    """
    connection = connections[alias]
    if connection.vendor != "postgresql":
        return []
    limits: dict[str, Any] = {
        "own": older_than,
        "other": max(older_than, OTHER_DATABASE_AGE),
        "behind": BEHIND,
        "unused": BEHIND_UNUSED,
    }
    with connection.cursor() as cursor:
        cursor.execute(_HOLDERS, limits)
        return [VacuumHolder(*row) for row in cursor.fetchall()]
