"""What a process knows about the blind indexes of a column, and whether a lookup can trust them.

A process reads the column's record every few seconds, and surveys its tags once a minute. In between,
a lookup in a complete index asks nothing. That is safe because every writer follows the record, and
whoever changes the record waits until all memories of it have expired. The survey notices what
was written past the record, such as raw SQL or a restored table.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from time import monotonic
from typing import Any

from django_outbox.encryption import compat, conf, untagged
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.indexing import stored_tags
from django_outbox.encryption.indexing.records import Record, TableRecords, definitions_of
from django_outbox.foundation.orm.tenancy import detected

#: Seconds for which a process uses a record before it reads it again. ``migrate`` waits that long
#: after a change, so a minute, as for fingerprints, would be too long for a developer.
REMEMBERED_FOR = 10.0
#: Seconds for which a process trusts a finding of its survey.
SURVEYED_FOR = 60.0
#: A slow survey is repeated only after this multiple of its duration.
_PAUSE_FACTOR = 1000


@dataclass(frozen=True, slots=True)
class _Table:
    records: TableRecords | None
    by_column: dict[str, Record]
    expires_at: float


class State:
    """The state of one encrypted field's indexes in one database and tenant."""

    def __init__(self, field: Any, using: str, table: _Table) -> None:
        self.field = field
        self.using = using
        self.table = table
        self.record = table.by_column.get(field.column, Record())
        self.definitions = definitions_of(field)
        self.is_historical = compat.is_historical(field.model)
        self._findings: dict[str, tuple[Any, float]] = {}

    def verify(self, index: Any) -> None:
        """Raise ``IndexIncomplete`` if a stored value may have a tag that a lookup would not search for."""
        self.kids()
        name, recorded = index.index_name, self.record.indexes
        if recorded is None and name not in self.record.stale:
            # Only migrate can afford to verify a large table.
            is_right = self._finding(f"tags {name}", lambda: self._sample(name)[0], keep=bool)
        elif recorded is None or name in self.record.stale:
            is_right = all(self._sample(name))
        elif recorded.get(name) == self.definitions[name]:
            return
        elif index.is_named and name not in recorded:
            return  # The tags of a named index show their definition.
        else:
            is_right = all(self._sample(name))
        if not is_right:
            raise untagged.refusal(
                "stored values may have been indexed with other normalisers or in another format, so"
                " the lookup would miss rows. If this process has the current code, run: manage.py"
                " outbox_reencrypt --index",
                place=label_of(index),
            )

    def kids(self) -> set[str]:
        """Return the keys that stored tags use, or raise ``IndexIncomplete`` if one is unusable."""
        found: set[str] = self._finding("kids", self._kids_in_use, keep=self._are_lasting)
        return found

    def may_lack_tags(self, index: Any) -> bool:
        """Return whether a stored value may have no tag of the index."""
        recorded = self.record.indexes
        if not self.record.is_settled or (
            recorded is not None and index.index_name not in recorded
        ):
            return True
        has_none = self._finding(
            f"untagged {index.index_name}",
            lambda: not untagged.lacking(index, self.using).exists(),
            keep=bool,
        )
        return not has_none

    def _finding(self, name: str, survey: Callable[[], Any], keep: Callable[[Any], bool]) -> Any:
        """Return the result of a survey. It is remembered if ``keep`` returns true for it."""
        known = self._findings.get(name)
        if known is not None and not _has_expired(known[1]):
            return known[0]
        started_at = monotonic()
        found = survey()
        if keep(found):
            pause = max(SURVEYED_FOR, (monotonic() - started_at) * _PAUSE_FACTOR)
            self._findings[name] = found, started_at + pause
        return found

    def _kids_in_use(self) -> set[str]:
        if not self.definitions:
            return set()
        # The schema editor encrypts a default, and sqlmigrate runs it without the table.
        if self.is_historical and not stored_tags.is_migrated(self.field, self.using):
            return set()
        kids = stored_tags.kids_in_use(self.field, self.using, self.record.kids)
        stored_tags.refuse_unusable(kids, label_of(self.field))
        return kids

    def _are_lasting(self, kids: set[str]) -> bool:
        """Return whether no other process can add tags with a key that this one lacks."""
        if compat.is_under_test():
            return True
        # The first writer of an empty column may choose its key.
        return bool(kids) and not stored_tags.unusable(self.record.kids)

    def _sample(self, name: str) -> tuple[bool, bool]:
        """Return whether the newest values have right tags, and whether they are all values."""
        verdicts = stored_tags.verdicts(self.field, [name], self.using)
        sample = list(islice(verdicts, untagged.LIMIT + 1))
        return not any(wrong for _, wrong in sample), len(sample) <= untagged.LIMIT


_tables: dict[tuple[str, str, str | None], _Table] = {}
_states: dict[tuple[int, str, str | None], State] = {}


def state_of(field: Any, using: str) -> State:
    """Return the state of the field's indexes. The record is read again if its memory has expired."""
    hook = detected()
    tenant = None if hook is None else hook.current()
    # A state keeps its field alive, so no other field gets this id.
    key = (id(field), using, tenant)
    state = _states.get(key)
    if state is not None and not _has_expired(state.table.expires_at):
        return state
    table = _table(field.model, using, tenant)
    record = table.by_column.get(field.column, Record())
    if state is not None and state.record == record and state.record.is_settled:
        state.table = table
    else:
        state = _states[key] = State(field, using, table)
    return state


def forget() -> None:
    """Let this process's memory of all indexes expire."""
    _tables.clear()
    _states.clear()


conf.on_change.append(forget)


def _table(model: Any, using: str, tenant: str | None) -> _Table:
    key = (model._meta.db_table, using, tenant)
    table = _tables.get(key)
    if table is None or _has_expired(table.expires_at):
        expires_at = monotonic() + REMEMBERED_FOR
        records = (table and table.records) or TableRecords.of(model, using)
        table = _tables[key] = _Table(records, records.read() if records else {}, expires_at)
    return table


def _has_expired(expires_at: float) -> bool:
    # A test has its database to itself, and another query could make assertNumQueries fail.
    return expires_at <= monotonic() and not compat.is_under_test()
