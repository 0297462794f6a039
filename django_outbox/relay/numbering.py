"""Number the events for a queue in the sender's database.

An event keeps its number for a retry or a replay. Its header also says which numbers the broker has confirmed, so a
number that was given out but never sent is not missed.

An aggregate's sequence has legitimate gaps, and a counter in a relay's memory would end with its
process. The cost of the stored numbers is two short transactions for each batch, and a small row
for each event.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from time import time
from typing import Final, NamedTuple
from uuid import UUID

from django.db.models.expressions import RawSQL

from django_outbox.context import fitted
from django_outbox.databases import Database
from django_outbox.databases.clock import read_clock
from django_outbox.databases.features import uses_sql
from django_outbox.messages import Message
from django_outbox.messages.counts import COUNT_HEADER, HEADER_RANGES, ranges_text, union
from django_outbox.models import SentNumber, SentSeries
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.tenants import TENANT_HEADER, in_served_outbox

#: The most ranges of confirmed numbers that a series remembers. Each event that is never sent splits one.
_MOST_RANGES: Final = 200


class Number(NamedTuple):
    """The number of an event that is about to be sent."""

    queue: str
    tenant: str
    value: int
    header: str


def numbered_queue(publisher: object) -> str:
    """Return the queue for which the publisher's events are numbered, or an empty string."""
    return getattr(publisher, "numbered_queue", "")


def with_number(message: Message, number: Number | None) -> Message:
    """Return the message as it is sent."""
    if number is None:
        return message
    numbered = object.__new__(type(message))  # replace() would take five times as long.
    vars(numbered).update(vars(message), headers={**message.headers, COUNT_HEADER: number.header})
    return numbered


def give_numbers(database: Database, queue: str, messages: Sequence[Message]) -> dict[UUID, Number]:
    """Commit the numbers of these events, and return them by message id."""
    tenants = {each.id: str(each.headers.get(TENANT_HEADER, ""))[:255] for each in messages}

    def give() -> dict[UUID, Number]:
        with in_served_outbox(), database.transaction() as cursor:
            database.walk_indexes(cursor)
            by_tenant = _locked(database, queue, set(tenants.values()))
            known = _stored(database, tenants)
            endings = {tenant: _begin_batch(series) for tenant, series in by_tenant.items()}
            new = []
            numbers = {}
            for message_id, tenant in tenants.items():
                series = by_tenant[tenant]
                value = known.get((series.name, message_id))
                if value is None:
                    value = series.highest = series.highest + 1
                    new.append((series.name, value, message_id))
                numbers[message_id] = Number(queue, tenant, value, f"{value} {endings[tenant]}")
            if new:
                _insert(database, new)
            _save(database, list(by_tenant.values()), "numbered", "highest")
        return numbers

    return database.retrying(give)


def confirm_numbers(
    database: Database, numbers: Mapping[UUID, Number], receipts: Iterable[Receipt]
) -> None:
    """Record which of these numbers of one queue the broker has confirmed."""
    confirmed = defaultdict[str, list[tuple[int, int]]](list)
    queue = ""
    for receipt in receipts:
        if receipt.outcome is Outcome.CONFIRMED and receipt.message_id in numbers:
            queue, tenant, value, _ = numbers[receipt.message_id]
            confirmed[tenant].append((value, value))

    def record() -> None:
        with in_served_outbox(), database.transaction():
            rows = list(_locked(database, queue, confirmed).values())
            for series in rows:
                # A restore or a failover may have taken the numbers back meanwhile.
                given = (each for each in confirmed[series.tenant] if each[0] <= series.highest)
                series.confirmed = union(series.confirmed, given)[-_MOST_RANGES:]
            _save(database, rows, "confirmed")

    if confirmed:
        database.retrying(record)


def _locked(database: Database, queue: str, tenants: Collection[str]) -> dict[str, SentSeries]:
    """Lock the series of these tenants, create those that are new, and return them by tenant."""
    queue = fitted(queue)
    rows = SentSeries.objects.using(database.alias).filter(queue=queue, tenant__in=list(tenants))
    while True:
        found = {each.tenant: each for each in rows.select_for_update().order_by("tenant")}
        new = [
            SentSeries(queue=queue, tenant=each, name=secrets.token_hex(6), started=_now())
            for each in sorted(set(tenants).difference(found))
        ]
        if not new:
            return found
        database.insert_missing(new)


def _begin_batch(series: SentSeries) -> str:
    """Advance the time of the series, and return what follows the number in each header of the batch."""
    series.numbered = max(_now(), series.numbered + 1)
    confirmed = ranges_text(series.confirmed[-HEADER_RANGES:])
    return f"{series.name} {series.started} {series.numbered} {series.highest} {confirmed}".rstrip()


def _now() -> int:
    return int(time() * 1000)


# Parameters would cost the relay a third more processor time, so these two write their values into the SQL. They are
# all integers or hexadecimal.


def _stored(database: Database, ids: Collection[UUID]) -> dict[tuple[str, UUID], int]:
    """Return the numbers that these events already have, by series and message id."""
    rows = SentNumber.objects.using(database.alias)
    if uses_sql(database.connection):
        listed = RawSQL(", ".join(f"'{each.hex}'" for each in ids), ())  # noqa: S611 - see above
        rows = rows.filter(message_id__in=listed)
    else:
        rows = rows.filter(message_id__in=list(ids))
    return {(row.series, row.message_id): row.number for row in rows}


def _insert(database: Database, rows: Sequence[tuple[str, int, UUID]]) -> None:
    if not uses_sql(database.connection):
        now = read_clock(database.alias)
        database.insert_missing(
            [
                SentNumber(series=name, number=value, message_id=key, created_at=now)
                for name, value, key in rows
            ]
        )
        return
    table = database.quote(SentNumber._meta.db_table)
    values = ", ".join(f"('{name}', {value}, '{key.hex}')" for name, value, key in rows)
    with database.connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {table} (series, number, message_id) VALUES {values}")


def _save(database: Database, rows: Sequence[SentSeries], *fields: str) -> None:
    features = database.connection.features
    if len(rows) > 1 and features.supports_update_conflicts:  # One statement for many tenants.
        key = ["id"] if features.supports_update_conflicts_with_target else None
        SentSeries.objects.using(database.alias).bulk_create(
            rows, update_conflicts=True, update_fields=fields, unique_fields=key
        )
    else:
        for row in rows:
            row.save(using=database.alias, update_fields=fields)
