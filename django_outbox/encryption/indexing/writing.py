"""Tag values as the database's record says, so that a unique blind index holds at all times.

All processes tag with the recorded key and definitions, whatever their own primary key and model are.
Equal values then get equal tags, and the unique index decides between simultaneous writes. While
the key can change, a writer holds the record until it commits. It also first renews the tags of the
equal values that are stored with another key or without a tag.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

from django.db import IntegrityError, connections, transaction
from django.db.models import QuerySet
from django.db.models.sql import InsertQuery, Query
from django.db.models.sql.compiler import SQLInsertCompiler, SQLUpdateCompiler

from django_outbox.encryption import compat, crypto, untagged
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring, writes_plaintext
from django_outbox.encryption.databases import share_lock_clause
from django_outbox.encryption.exceptions import EncryptionError, IndexIncomplete
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.guards.uniqueness import refusing_duplicates, rules_of
from django_outbox.encryption.indexing import stored_tags
from django_outbox.encryption.indexing.records import Record
from django_outbox.encryption.indexing.state import State, forget, state_of
from django_outbox.encryption.keys import persons
from django_outbox.encryption.keys.fingerprints import verify_for_searching, verify_for_writing
from django_outbox.encryption.keys.keyrings import Key
from django_outbox.encryption.masking import VerifiedValue, needs_key, searched_values, set_to
from django_outbox.encryption.subjects import Owned
from django_outbox.foundation.orm.tables import all_rows

_NO_TAGS = crypto.Tags()
#: The attribute of a connection with the key of each record that its transaction holds.
_HELD = "outbox_held_index_keys"
#: The compiler of the UPDATE whose values are being encrypted.
_updating: ContextVar[Any] = ContextVar("django_outbox_updating", default=None)
#: What the running INSERT has found out about its columns. It holds for all of its rows.
_findings: ContextVar[dict[Any, Any] | None] = ContextVar("django_outbox_findings", default=None)


def tags_for(field: Any, plaintext: bytes, using: str) -> crypto.Tags:
    """Return the tags to store with a plaintext, or raise ``IndexIncomplete`` if this process is behind."""
    __traceback_hide__ = True
    indexes, key = _once_per_insert(_indexes_and_key, field, using)
    if not indexes:
        return _NO_TAGS
    tags: crypto.Tags = field.tags_under(key, plaintext, indexes)
    return tags


def _once_per_insert[Finding](
    find: Callable[[Any, str], Finding], field: Any, using: str
) -> Finding:
    """Call ``find``, unless the running INSERT has done so. For an empty column, it runs queries."""
    findings = _findings.get()
    if findings is None:
        return find(field, using)
    question = (find, id(field), using)
    if question not in findings:
        findings[question] = find(field, using)
    found: Finding = findings[question]
    return found


def _indexes_and_key(field: Any, using: str) -> tuple[list[Any], Key | None]:
    state = state_of(field, using)
    indexes = _indexes(state)
    return indexes, _key(state) if indexes else None


def first_kid(in_use: Iterable[str]) -> str:
    """Return the key for a column without a record: the one that its tags use, preferably the primary."""
    ring = keyring(INDEX)
    return next((key.kid for key in ring.active if key.kid in in_use), ring.primary.kid)


def _indexes(state: State) -> list[Any]:
    """Return the model's indexes and the recorded ones. Only one can be without a name."""
    field, recorded = state.field, state.record.indexes
    if not recorded or recorded == state.definitions:
        return list(field.blind_indexes.values())
    by_label = {index.label: index for index in field.blind_indexes.values()}
    for name, definition in recorded.items():
        if definition == state.definitions.get(name):
            continue
        index = BlindIndexField.recorded(field, name, definition)
        # After a migration has changed the format, migrate verifies all tags.
        if index is None and not state.is_historical:
            raise untagged.refusal(
                "the database has a blind index whose tags this process cannot compute, so lookups"
                " would miss the value. If this process has the current code, run: manage.py"
                " outbox_reencrypt --index",
                place=label_of(field),
            )
        if index is not None:
            by_label[index.label] = index
    return sorted(by_label.values(), key=lambda index: index.index_name)


def _key(state: State) -> Key:
    field, using = state.field, state.using
    primary = verify_for_writing(keyring(INDEX), using)
    kid, *others = _held(state) or state.record.kids or [first_kid(state.kids())]
    if kid == primary.kid:
        return primary
    records = state.table.records
    if records and field.blind_indexes and not others and stored_tags.unusable([kid]):
        kid = first_kid(state.kids())  # This refuses if a value has the recorded key.
        records.replace_kids(field.column, kid)
        vars(connections[records.home]).pop(_HELD, None)
        forget()
    stored_tags.refuse_unusable([kid], label_of(field))
    return next(key for key in verify_for_searching(keyring(INDEX), using) if key.kid == kid)


# Holding the record.


def _key_may_change(state: State) -> bool:
    """Return whether a write would do harm if it used the key that this process remembers."""
    return len(state.record.kids) > 1 or is_unique_in_rotation(state.field)


def is_unique_in_rotation(field: Any) -> bool:
    """Return whether the field has a unique blind index, and the keyring several active index keys."""
    return bool(field.blind_indexes and _unique_indexes(field)) and len(keyring(INDEX).active) > 1


def _held(state: State) -> tuple[str, ...]:
    records = state.table.records
    if records is None:
        return ()
    connection = connections[records.home]
    hooks, kids = vars(connection).get(_HELD, {}).get((records, state.field.column), (None, ()))
    # Django replaces this list at every commit and rollback, even to a savepoint.
    return kids if connection.in_atomic_block and hooks is connection.run_on_commit else ()


def _hold(state: State) -> None:
    records, column = state.table.records, state.field.column
    if records is None or _held(state):
        return
    kids = records.hold(column)
    if not kids:
        records.add(column, Record(kids=(first_kid(state.kids()),)))
        kids = records.hold(column)
    if kids != state.record.kids:
        forget()
    connection = connections[records.home]
    vars(connection).setdefault(_HELD, {})[records, column] = connection.run_on_commit, kids


def install() -> None:
    """Make each INSERT and UPDATE hold the records that it depends on."""
    compat.wrap(SQLInsertCompiler, "execute_sql", _execute)
    compat.wrap(SQLUpdateCompiler, "execute_sql", _execute)
    if hasattr(SQLUpdateCompiler, "execute_returning_sql"):  # Since Django 6.0.
        compat.wrap(SQLUpdateCompiler, "execute_returning_sql", _execute)


def _execute(original: Any, compiler: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    query, connection = compiler.query, compiler.connection
    if not (encrypted := _encrypted_fields(query.model)):
        return original(compiler, *args, **kwargs)
    is_insert = isinstance(query, InsertQuery)
    written = set(query.fields) if is_insert else {field for field, _, _ in query.values}
    kept = set() if is_insert else _kept_but_compared(query.model, written)
    states = [state_of(each, connection.alias) for each in encrypted if each in written | kept]
    changing = list(filter(_key_may_change, states))
    if changing and share_lock_clause(connection) and connection.get_autocommit():
        with transaction.atomic(using=connection.alias):
            return _execute(original, compiler, *args, **kwargs)
    for state in changing:
        _hold(state)
    if is_insert:
        with set_to(_findings, {}):
            return original(compiler, *args, **kwargs)
    for state in states:
        if state.field in kept and _may_differ(state):
            with searched_values():
                values = list(_updated_rows(compiler).values_list(state.field.name, flat=True))
            for value in values:
                renew_equal(state.field, value, connection.alias)
    with set_to(_updating, compiler), ExitStack() as stack:
        for field, _, value in query.values:
            # No index sees plaintext. A save has its instance, with which it checks for itself.
            is_clear = field in encrypted and writes_plaintext(field.seal_context)
            is_exempt = isinstance(value, Owned) or compat.is_historical(query.model)
            if is_clear and _unique_indexes(field) and not is_exempt:
                stack.enter_context(refusing_duplicates(field, _updated_rows(compiler)))
        return original(compiler, *args, **kwargs)


def _updated_rows(compiler: Any) -> Any:
    query = compiler.query
    return QuerySet(query.model, query.chain(Query), compiler.connection.alias).order_by()


def _kept_but_compared(model: Any, written: set[Any]) -> set[Any]:
    """Return the encrypted fields that an UPDATE leaves, of the constraints in which it changes a field."""
    names = {field.name for field in written}
    compared = (fields for fields, others in _constraints(model) if not names.isdisjoint(others))
    return set().union(*compared) - written


@lru_cache(maxsize=1024)
def _encrypted_fields(model: Any) -> list[Any]:
    fields = model._meta.concrete_model._meta.local_fields
    return [field for field in fields if hasattr(field, "is_encrypted")]


@lru_cache(maxsize=1024)
def _constraints(model: Any) -> list[tuple[tuple[Any, ...], set[str]]]:
    return [(rule.encrypted, rule.names) for rule in rules_of(model)]


@lru_cache(maxsize=1024)
def _indexes_in_constraints(model: Any) -> list[Any]:
    return list(dict.fromkeys(index for rule in rules_of(model) for index in rule.indexes))


def _unique_indexes(field: Any) -> list[Any]:
    return [each for each in _indexes_in_constraints(field.model) if each.source_name == field.name]


# Renewing tags.


def _may_differ(state: State) -> bool:
    """Return whether a stored value of a unique index may lack the tag that an equal one gets now."""
    field = state.field
    indexes = _unique_indexes(field)
    if not indexes or field.previously or writes_plaintext(field.seal_context):
        return False
    if allows_plaintext(field.seal_context):
        # A migration converts every row, and would read all the others again for each one.
        return not state.is_historical
    is_stale = any(index.index_name in state.record.stale for index in indexes)
    return is_stale or len(keyring(INDEX).active) > 1 or any(map(state.may_lack_tags, indexes))


def _needs_renewal(field: Any, using: str) -> bool:
    state = state_of(field, using)
    is_unused = not state.kids()
    if is_unused and state.is_historical and not stored_tags.is_migrated(field, using):
        return False
    return _may_differ(state)


def renew_equal(field: Any, value: Any, using: str) -> None:
    """Give the stored values that equal ``value`` its tag, so that a unique index sees them.

    Raise ``IndexIncomplete`` if stored tags use a key that this process lacks.
    """
    __traceback_hide__ = True
    if not (field.blind_indexes and needs_key(value)):
        return
    if not _once_per_insert(_needs_renewal, field, using):
        return
    stored = stored_text(field)
    tags = tags_for(field, field.plaintext_of(value), using)
    for index in _unique_indexes(field):
        if (is_equal := index.equal_to(value)) is None:
            continue
        tag = tags.by_label().get(index.label) if index.is_named else tags.tag
        rows = all_rows(field.model, using).filter(is_equal).order_by()
        try:
            with set_to(untagged.is_for_writing, True):
                equal = list(rows.values_list("pk", stored, index.name))
        except IndexIncomplete:
            if compat.is_historical(field.model):
                return  # The migration may be saving every row to index it.
            if _is_unchanged(field, value):
                continue
            raise
        for pk, raw, column in equal:
            if column != tag:
                with suppress(IntegrityError):  # Another equal value has the tag already.
                    _replace(field, pk, raw, retagged(field, raw, using), using)


def _is_unchanged(field: Any, value: Any) -> bool:
    """Return whether an UPDATE leaves one row as it is in all that the field's constraints compare."""
    __traceback_hide__ = True
    compiler = _updating.get()
    written = {each.name: new for each, _, new in compiler.query.values} if compiler else {}
    if field.name not in written or field not in _encrypted_fields(compiler.query.model):
        return False
    compared = set().union(*(names for its, names in _constraints(field.model) if field in its))
    values = {name: written[name] for name in compared & written.keys()} | {field.name: value}
    with searched_values():
        return list(_updated_rows(compiler).values(*values)[:2]) == [values]


def renew(field: Any, pk: Any, raw: str, using: str) -> None:
    """Store a value again with the current tags, unless it is unreadable or already a duplicate."""
    __traceback_hide__ = True
    with suppress(IntegrityError, EncryptionError):
        _replace(field, pk, raw, retagged(field, raw, using), using)


def drop_wrong_tags(field: Any, pk: Any, raw: str, using: str) -> None:
    """Remove a value's tags if they are wrong. They would hide it, but lookups notice missing tags."""
    __traceback_hide__ = True
    with suppress(EncryptionError):
        tags = crypto.parse(raw).tags
        plaintext = field.decrypt(raw, keyring(), using)
        if tags != field.tags_under(keyring(INDEX).opening(tags.kid), plaintext):
            _replace(field, pk, raw, _sealed(field, raw, plaintext, _NO_TAGS, using), using)


def loaded(field: Any, raw: str, using: str) -> str:
    """Return the text to store for a value of a dump, which may be older than the index or its key."""
    __traceback_hide__ = True
    if raw == crypto.ERASED or not _indexes(state_of(field, using)):
        return raw
    try:
        value = field.from_plaintext(field.decrypt(raw, keyring(), using))
    except EncryptionError, ValueError:
        forget()  # The person's key comes later in the dump, so the next lookup must survey the tags.
        return raw
    renew_equal(field, value, using)
    return retagged(field, raw, using)


def retagged(field: Any, raw: str, using: str) -> str:
    """Return a stored text with the current tags."""
    __traceback_hide__ = True
    if field.is_clear(raw, using):
        encrypted: str = field.get_db_prep_value(field.read_plaintext(raw), connections[using])
        return encrypted
    plaintext = field.decrypt(raw, keyring(), using)
    tags = tags_for(field, plaintext, using)
    return raw if tags == crypto.parse(raw).tags else _sealed(field, raw, plaintext, tags, using)


def _sealed(field: Any, raw: str, plaintext: bytes, tags: crypto.Tags, using: str) -> str:
    """Encrypt the plaintext of ``raw`` again. A person's value keeps that person's key."""
    __traceback_hide__ = True
    if key_id := crypto.subject_key_id(raw):
        secret = persons.secret_by_id(key_id, using)
        return crypto.seal_for_subject(plaintext, secret, field.seal_context, *tags)
    return crypto.seal(plaintext, verify_for_writing(keyring(), using), field.seal_context, *tags)


def _replace(field: Any, pk: Any, old: str, new: str, using: str) -> None:
    __traceback_hide__ = True
    # Imported here because a process normally renews no tag.
    from django_outbox.encryption.scanning.bulk_update import Change, update_rows

    with transaction.atomic(using=using):
        update_rows([field], [Change(pk, (VerifiedValue(new, field.seal_context),), (old,))], using)
