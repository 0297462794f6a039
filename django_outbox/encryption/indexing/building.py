"""Bring a column's tags and its record in line with the model, for ``migrate`` and ``outbox_reencrypt``.

A change is announced in the record first. Only when every process has read that are tags rewritten,
so no process trusts a state that has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice
from time import sleep
from typing import Any

from django.db.models import Value
from django.db.models.lookups import Contains

from django_outbox.encryption import compat, conf, crypto, shared_tags, untagged
from django_outbox.encryption.exceptions import IndexIncomplete
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.indexing import state, stored_tags, writing
from django_outbox.encryption.indexing.records import (
    Definitions,
    Record,
    TableRecords,
    change,
    definitions_of,
)
from django_outbox.encryption.keys.fingerprints import verify_for_searching, verify_for_writing
from django_outbox.encryption.masking import searched_values
from django_outbox.encryption.models import IndexRecord
from django_outbox.encryption.normalisers import drops_letters, first_versions
from django_outbox.foundation.orm.tables import all_rows

#: Seconds until every process has read a record, and has committed what it wrote just before.
_UNSETTLED_FOR = int(state.REMEMBERED_FOR) + 30
#: Seconds for which lookups look for the values of processes that do not read records at all.
_UNRECORDED_FOR = 24 * 3600

_NOT_TAGGED = (
    "some values could not be indexed, because they are unreadable or are duplicates in a unique"
    " index. To list their rows, run: manage.py outbox_reencrypt --index"
)


class EarlierTags(Exception):
    """Raised with the names of the indexes whose tags processes without records may depend on."""


class Build:
    """Changes the record of one encrypted column."""

    def __init__(self, field: Any, using: str) -> None:
        self.field = field
        self.using = using
        self.definitions = definitions_of(field)
        self._records = TableRecords.of(field.model, using)
        self._values = all_rows(field.model, using).filter(**{f"{field.name}__isnull": False})

    # The steps of outbox_reencrypt --index.

    def announce(self) -> None:
        """Record the model's definitions and the primary key, but keep writing with the former key."""
        old = self._read()
        # Running processes may still trust an index whose tags are about to be removed.
        is_dropping = not (old.indexes or {}).keys() <= self.definitions.keys()
        unsettled_for = _UNSETTLED_FOR if is_dropping else old.unsettled_for
        if not self.definitions:
            self._write(old, Record(indexes={}, unsettled_for=unsettled_for))
            return
        primary = verify_for_writing(conf.keyring(conf.INDEX), self.using).kid
        kids = old.kids or self._kids_in_use()
        # A key that is lost cannot be written with, but its tags stay until they are rewritten.
        writable = [kid for kid in kids if not stored_tags.unusable([kid])]
        kids = tuple(dict.fromkeys([*writable, primary, *kids]))
        if old.indexes is None:
            self._write(old, replace(old, kids=kids))
        else:
            self._write(old, Record(self.definitions, kids, self._doubtful(old), unsettled_for))

    def begin(self) -> None:
        """Wait until every process knows the announcement, and make them write with the primary key."""
        self.announce()
        old = self._read()
        if old.stale or len(old.kids) > 1 or not old.is_settled:
            self._wait(old)
        if not self.definitions:
            return
        primary = conf.keyring(conf.INDEX).primary.kid
        self._write(old, replace(old, kids=tuple(dict.fromkeys([primary, *old.kids]))))

    def finish(self, kids_in_use: Iterable[str], failed: Iterable[Any]) -> None:
        """Record the result of rewriting all tags. ``failed`` has the rows that were left as they are."""
        old = self._read()
        if not self.definitions:
            return
        self._apply(writing.drop_wrong_tags, failed)
        kids = tuple(dict.fromkeys([*old.kids[:1], *sorted(kids_in_use)]))
        self._write(old, Record(self.definitions, kids))

    # What migrate does.

    def review(self, *, is_new_table: bool) -> None:
        """Record the model's indexes, and tag a few values. Raise ``IndexIncomplete`` if there are more.

        ``is_new_table`` says that this run of ``migrate`` has created the table.
        """
        old = self._read()
        if not self.definitions:
            self._write(old, Record(indexes={}))
            return
        verify_for_searching(conf.keyring(conf.INDEX), self.using)
        kids = old.kids or self._kids_in_use()
        new = replace(old, indexes=self.definitions, kids=kids, stale=())
        if old.indexes is None:
            if not compat.is_under_test() and self._untagged():
                new = replace(new, unsettled_for=_UNRECORDED_FOR)
        elif self.definitions.keys() - old.indexes.keys():
            new = replace(new, unsettled_for=_UNSETTLED_FOR)
        if old.indexes is None and not is_new_table:
            self._refuse_wrong(old)
        else:
            self._correct(old, new)
        self._write(self._read(), new)
        if pks := self._few(self._untagged()):
            self._apply(writing.renew, pks)
            if self._untagged():
                raise untagged.refusal(_NOT_TAGGED, place=label_of(self.field))

    def unrecorded_index_dropping_letters(self) -> Any:
        """Return an index that drops letters of one of the latest values, if the column has no record yet."""
        __traceback_hide__ = True
        indexes = self.field.blind_indexes.values()
        if not any(drops_letters(index.normalisers) for index in indexes):
            return None
        if self._read().indexes is not None:
            return None
        latest = self._values.order_by("-pk").values_list(self.field.name, flat=True)
        with searched_values():
            values = list(latest[: shared_tags.LIMIT])
        found = (shared_tags.index_dropping_letters(self.field, value) for value in values)
        return next(filter(None, found), None)

    def renew_wrong(self) -> None:
        """Replace all wrong tags without an announcement. No other process may be using the table."""
        verdicts = stored_tags.verdicts(self.field, self.definitions, self.using)
        self._apply(writing.renew, [pk for pk, wrong in verdicts if wrong])

    def _refuse_wrong(self, old: Record) -> None:
        """Verify tags that have no record. No announcement can reach the processes that made them."""
        verdicts = stored_tags.verdicts(self.field, self.definitions, self.using)
        if stale := tuple(sorted({name for _, wrong in verdicts for name in wrong})):
            self._write(old, replace(old, stale=stale))
            raise EarlierTags(*(label_of(self.field.blind_indexes[name]) for name in stale))

    def _correct(self, old: Record, new: Record) -> None:
        """Replace the tags that the former definitions have made."""
        doubtful = self._doubtful(old)
        if not doubtful:
            return
        announced = replace(new, stale=doubtful)
        is_in_use = any(name in (old.indexes or {}) for name in doubtful)
        try:
            wrong = self._wrong(doubtful, old)
        except IndexIncomplete:
            # Running processes can go on with the definitions that are recorded already.
            if not is_in_use:
                self._write(old, announced)
            raise
        if is_in_use or wrong:
            self._write(old, announced)
        if is_in_use:
            self._wait(self._read())
            wrong = self._wrong(doubtful, old)
        self._apply(writing.renew, wrong)
        self._apply(writing.drop_wrong_tags, wrong)

    def _doubtful(self, old: Record) -> tuple[str, ...]:
        """Return the indexes whose stored tags may have another definition."""
        recorded = old.indexes or {}
        return tuple(
            name
            for name, definition in self.definitions.items()
            if name in old.stale or recorded.get(name) != definition
            if name in recorded or name == "default" or self._has_label(name)
        )

    def _has_label(self, name: str) -> bool:
        """Return whether a named index has tags. They show neither versions nor the text's format."""
        label = Value(f":{self.field.blind_indexes[name].label}")
        return bool(self._values.filter(Contains(stored_text(self.field), label)).exists())

    def _wrong(self, names: tuple[str, ...], old: Record) -> list[Any]:
        verdicts = stored_tags.verdicts(self.field, names, self.using)
        pks = (pk for pk, wrong in verdicts if wrong)
        # A new version of a normaliser changes few tags.
        return list(pks) if self._has_new_version(old) else self._few(pks)

    def _has_new_version(self, old: Record) -> bool:
        """Return whether the definitions differ from the former ones only in such a version."""
        first = _with_first_versions(self.definitions)
        return not old.stale and first == _with_first_versions(old.indexes or {})

    def _untagged(self) -> list[Any]:
        """Return the primary keys of encrypted values that lack a tag, or enough to exceed the limit."""
        found: dict[Any, None] = {}
        is_encrypted = Contains(stored_text(self.field), Value(f"{crypto.VERSION}."))
        for index in self.field.blind_indexes.values():
            rows = untagged.lacking(index, self.using).filter(is_encrypted)
            found |= dict.fromkeys(rows.values_list("pk", flat=True)[: untagged.LIMIT + 1])
        return list(found)

    def _few(self, pks: Iterable[Any]) -> list[Any]:
        few = list(islice(pks, untagged.LIMIT + 1))
        if len(few) > untagged.LIMIT:
            raise untagged.too_many(self.field)
        return few

    def _apply(self, rewrite: Callable[[Any, Any, str, str], None], pks: Iterable[Any]) -> None:
        __traceback_hide__ = True
        for pk in pks:
            for raw in self._values.filter(pk=pk).values_list(stored_text(self.field), flat=True):
                rewrite(self.field, pk, raw, self.using)

    def _kids_in_use(self) -> tuple[str, ...]:
        in_use: set[str] = set()
        if stored_tags.is_migrated(self.field, self.using):
            in_use = stored_tags.kids_in_use(self.field, self.using)
        return tuple(dict.fromkeys([writing.first_kid(in_use), *sorted(in_use)]))

    def _wait(self, record: Record) -> None:
        if not compat.is_under_test() and self._values.exists():
            sleep(max(0.0, state.REMEMBERED_FOR * 1.1 - record.age))

    def _read(self) -> Record:
        by_column = self._records.read() if self._records else {}
        record = by_column.get(self.field.column, Record())
        return replace(record, unsettled_for=0) if record.is_settled else record

    def _write(self, old: Record, new: Record) -> None:
        if self._records and new != old:
            self._records.write(self.field.column, new)
        state.forget()


def release_key(kid: str, primary: str, using: str) -> None:
    """Stop writing tags with a key that no stored tag uses, because it is being destroyed."""
    for row in IndexRecord.objects.using(using):
        if kid in row.kids:
            change(row, kids=[each for each in row.kids if each != kid] or [primary])
    state.forget()


def _with_first_versions(definitions: Definitions) -> Definitions:
    return {
        name: {**each, "normalisers": list(first_versions(tuple(each["normalisers"])))}
        for name, each in definitions.items()
    }
