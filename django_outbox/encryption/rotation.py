"""Key rotation: re-encrypt stored values while the system runs, and destroy unused keys.

A *source* is anything that holds encrypted values: a model field, or an object that another app
registers. Each pass reads the source in batches by primary key, and writes a value only if it has
not changed since it was read. Progress is not recorded, because each stored value contains its key
id, so an interrupted run can simply be started again. A run is complete when a count, or a whole
pass, finds no remaining values.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from itertools import chain, repeat, starmap
from typing import Any, NamedTuple, Protocol

from django.core.exceptions import ValidationError
from django.db.models import (
    BooleanField,
    Case,
    Count,
    ExpressionWrapper,
    Model,
    Q,
    Value,
    When,
)
from django.db.models.functions import StrIndex, Substr
from django.db.models.lookups import Exact, GreaterThan, Regex

from django_outbox.encryption import conf, crypto, hooks
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring, writes_plaintext
from django_outbox.encryption.conversion.damage import refuse_damaged
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyringError,
    PlaintextFound,
    StillInUse,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.fields import EncryptedField, column_text, encrypted_fields
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.indexing.building import Build, release_key
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import KID_LENGTH, Key, KeyState
from django_outbox.encryption.keys.persons import rows_by_id
from django_outbox.encryption.masking import StoredValue
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.other_packages.event_tables import is_filled_by_trigger
from django_outbox.encryption.parts import PartFailed
from django_outbox.encryption.scanning.inventory import Census as Census
from django_outbox.encryption.scanning.inventory import (
    Inventory,
    how_to_release,
    not_counted,
    unseen_places,
)
from django_outbox.encryption.scanning.locations import databases_with
from django_outbox.encryption.scanning.row_writer import RowWriter
from django_outbox.encryption.scanning.survey import locations_of, survey
from django_outbox.encryption.scanning.views import shows_another_field
from django_outbox.foundation.orm.reading_once import reading_once
from django_outbox.foundation.orm.tables import all_rows, database_identity

# The interface of a source, and the data that it returns.


@dataclass(frozen=True, slots=True)
class UnchangedRow:
    """A row that could not be re-encrypted. ``reason`` never holds its value."""

    pk: Any
    reason: str


@dataclass(frozen=True, slots=True)
class Step:
    """The result of re-encrypting one batch.

    ``after`` is the position after which the next batch starts, or None if this was the last batch.
    """

    after: Any
    changed: int = 0
    #: The number of values that were skipped because another process changed them between the read
    #: and the write. The next pass retries them.
    raced: int = 0
    failures: tuple[UnchangedRow, ...] = ()


@dataclass(frozen=True, slots=True)
class Task:
    """The options for re-encrypting one field or other ``Source``.

    If ``index`` is true, blind index tags are recomputed too. ``limit`` is the number of rows in a
    batch, and ``pause`` is the time to wait between batches.
    """

    using: str = "default"
    index: bool = False
    dry_run: bool = False
    limit: int = 500
    pause: timedelta = timedelta(0)


class Source(Protocol):
    """The interface of an object that holds encrypted values and can re-encrypt them.

    Each method call must be independent of the others. ``step()`` must either replace a value
    completely or leave it unchanged.
    """

    name: str

    def databases(self) -> Iterable[str]:
        """Return the aliases of the databases that hold values of this source.

        In a project with tenants, this is called once with no tenant active and once for each
        tenant.
        """
        ...

    def census(self, using: str) -> Census:
        """Count the stored values by key id.

        :param using: The database alias.
        :returns: The counts.
        """
        ...

    def remaining(self, task: Task) -> int:
        """Count the values that still need to be re-encrypted.

        :param task: The options of the run, including the database alias ``task.using``.
        :returns: The number of values.
        """
        ...

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of at most ``task.limit`` values with the primary key.

        :param task: The options of the run.
        :param after: The ``after`` attribute of the previous result, or None for the first batch.
        :returns: The result of the batch.
        """
        ...


def register_source(source: Source) -> None:
    """Make ``outbox_keys`` and ``outbox_reencrypt`` process values stored outside model fields.

    Call this function from your app's ``ready()`` method.

    :param source: The object that holds the values. It replaces any source with the same name.
    """
    hooks.sources.add(source.name, source)


def sources() -> list[Source]:
    """Return everything that holds encrypted values, as ``Source`` objects for key rotation.

    The model fields come first, sorted by name, and then the objects from ``register_source()``.
    """
    columns: list[Source] = [FieldSource(f) for f in encrypted_fields() if f.subject is None]
    columns += (source for find in hooks.column_finders for source in find())
    columns.sort(key=lambda source: source.name)
    # Re-encrypting a table that django-pghistory tracks adds rows to its event tables.
    columns.sort(
        key=lambda each: isinstance(each, FieldSource) and is_filled_by_trigger(each.field)
    )
    return [*columns, *hooks.sources.by_name().values()]


def is_on(source: Source, alias: str) -> bool:
    """Return whether this database, not being a replica, holds the source's encrypted values."""
    return any(database_identity(using) == database_identity(alias) for using in source.databases())


# Re-encrypt a source.

#: The maximum number of passes over a table. Without a limit, concurrent writes could keep
#: re-encryption running forever.
_MAX_PASSES = 10


@dataclass(slots=True)
class Result:
    """The result of re-encrypting one field or other ``Source``. ``left`` is 0 on completion."""

    changed: int = 0
    raced: int = 0
    left: int = 0
    failures: dict[Any, str] = field(default_factory=dict)


def reencrypt(
    source: Source, task: Task, report: Callable[[Step], None] = lambda step: None
) -> Result:
    """Re-encrypt the values of a field or other ``Source`` with the keyring's primary key.

    ``report`` is called after each batch. A value that cannot be re-encrypted does not stop the
    run: the result lists it in ``failures``, and counts the remaining values in ``left``.
    """
    return reencrypt_together([source], task, report)[0]


def reencrypt_together(
    together: Sequence[Source], task: Task, report: Callable[[Step], None]
) -> list[Result]:
    """Run ``reencrypt()`` for one source, or for several columns of one table at once.

    Each row is then rewritten once, and not once for each column.
    """
    results = {source.name: Result() for source in together}
    active = [
        source
        for source in together
        if not (isinstance(source, FieldSource) and shows_another_field(source.field, task.using))
    ]
    builds = index_builds(active, task)
    for build in builds.values():
        build.begin()
    for _ in range(1 if task.dry_run else _MAX_PASSES):
        moved: Counter[str] = Counter()
        for source in active:
            results[source.name].failures.clear()
        for source, step in _steps(active, task):
            result = results[source.name]
            moved[source.name] += step.changed + step.raced
            result.changed += step.changed
            result.raced += step.raced
            result.failures |= {failure.pk: failure.reason for failure in step.failures}
            report(step)
        for source in active:
            result = results[source.name]
            has_found_work = moved[source.name] or result.failures
            # A project's own source may skip a value without saying so.
            is_verified = not has_found_work and getattr(source, "reports_all_work", False)
            result.left = 0 if is_verified else source.remaining(task)
        active = [each for each in active if results[each.name].left and moved[each.name]]
    for source, build in builds.items():
        result = results[source.name]
        kids = source.census(task.using).index_kids if result.left else ()
        build.finish(kids, result.failures)
    return list(results.values())


def index_builds(among: Iterable[Source], task: Task) -> dict[Source, Build]:
    """Return an object that changes the record of each column whose tags the task renews."""
    if task.dry_run or not task.index:
        return {}
    return {
        source: Build(source.field, task.using)
        for source in among
        if isinstance(source, FieldSource) and source.renews_tags
    }


def _steps(together: Sequence[Any], task: Task) -> Iterator[tuple[Source, Step]]:
    after: Any = None
    while together:
        if len(together) == 1:
            steps = [together[0].step(task, after)]
        else:
            steps = _rewrite_batch(together, task, after)
        yield from zip(together, steps, strict=True)
        after = steps[0].after
        if after is None:
            return
        if task.pause:
            time.sleep(task.pause.total_seconds())


# Destroy a key.

#: Seconds until every process has noticed that a key is destroyed, and has committed the values
#: that it encrypted just before.
NOTICED_AFTER = fingerprints.KNOWN_FOR + 30


def destroy(
    ring_name: str,
    kid: str,
    wait: Callable[[float], None] = time.sleep,
    *,
    ignore: Collection[str] = (),
) -> Key:
    """Mark a key as destroyed, and return the entry that replaces it in the keyring.

    Processes with an older keyring may still encrypt with the key. This function therefore records
    in the database that the key is destroyed, waits until every process has noticed, and counts the
    key's values again. An operator must then remove the key from the keyring. The fingerprint is
    kept, to detect if the key returns.

    If the function raises or is interrupted, it undoes that record. If the process is killed, the
    key can still decrypt but not encrypt, until another run finishes or undoes the record.

    :param ring_name: The name of the keyring.
    :param kid: The id of the key.
    :param wait: A function that waits for the given number of seconds.
    :param ignore: The names of schemas, databases or sources that need not be inspected.
    :raises StillInUse: If a value uses the key, or a table cannot be inspected.
    :raises KeyringError: If the key is the primary key.
    :raises UnknownKey: If the key is not in the keyring.
    """
    ring = conf.keyring(ring_name)
    key = ring.keys.get(kid)
    if key is None:
        problem = "is not in the keyring."
        if conf.encryption_settings().topic_providers:
            problem += (
                " If it is a key of another service, remove it from TOPIC_KEYS when outbox_keys"
                " status counts no waiting or dead value for it."
            )
        raise UnknownKey(problem, kid=kid, place=ring_name)
    if key.state is KeyState.PRIMARY:
        raise KeyringError(
            "is the primary key. Make another key primary first.", kid=kid, place=ring_name
        )
    marked = locations_of(KeyFingerprint)
    try:
        # Check before marking too, so that processes that still need the key are not stopped.
        _refuse_used(ring_name, kid, ignore)
        for location in marked:
            with location.entered():
                fingerprints.mark_destroyed(ring, key, location.alias)
                if ring_name == INDEX:
                    release_key(kid, ring.primary.kid, location.alias)
        wait(NOTICED_AFTER)
        _refuse_used(ring_name, kid, ignore)
    except BaseException:
        if key.state is not KeyState.DESTROYED:
            for location in marked:
                with location.entered():
                    fingerprints.unmark_destroyed(ring, key, location.alias)
        raise
    return Key.destroyed(kid, key.fingerprint)


def _refuse_used(ring_name: str, kid: str, ignore: Collection[str]) -> None:
    inventory = Inventory.take(sources(), survey(sources(), everywhere=True, ignore=ignore))
    if where := inventory.uses(ring_name).get(kid):
        problem = f"is in use: {where}. {how_to_release(ring_name)}"
    elif inventory.gaps:
        problem = "may still be in use, because not all values could be counted."
    else:
        return
    unseen = not_counted([*inventory.gaps, *unseen_places(ring_name, kid)])
    raise StillInUse("\n".join([problem, *unseen]), kid=kid, place=ring_name)


# The source for a model's encrypted column.

#: The number of rows to sample from each end of a table when a full scan would take too long.
_SAMPLE = 500
#: The placeholder key id under which all values with per-person keys are counted. No key of a
#: keyring can have this id.
OF_A_PERSON = "(of a person)"


class Rewrite(NamedTuple):
    """A stored value that must be replaced, and a function that returns its replacement."""

    pk: Any
    old: str
    new: Callable[[], StoredValue | None]


class FieldSource:
    """Counts and re-encrypts the stored values of one encrypted model field, for key rotation."""

    #: Whether a run with ``task.index`` reaches every value.
    renews_tags = True
    #: Whether each value that ``remaining()`` would count appears in the result of ``step()``.
    reports_all_work = True

    def __init__(self, field: EncryptedField) -> None:
        self.field = field
        self.name = f"{field.model._meta.label_lower}.{field.name}"
        self.columns: Sequence[tuple[type[Model], str]] = [(field.model, str(field.column))]
        self.marker: str = crypto.PREFIX
        self._stored = stored_text(field)

    def databases(self) -> Iterable[str]:
        """Return the aliases of the databases that have the model's table."""
        return databases_with(self.field.model)

    def census(self, using: str) -> Census:
        """Count the values by key id. Values are decrypted only if the column allows plaintext."""
        kids: Counter[str] = Counter()
        index_kids: Counter[str] = Counter()
        untagged = 0
        for kid, index_kid, count in self._count_by_kids(using):
            kids[kid] += count
            if index_kid:
                index_kids[index_kid] += count
            elif kid and self.field.blind_index is not None:
                untagged += count
        if any(index.is_named for index in self.field.blind_indexes.values()):
            untagged = self._rows(using).filter(self._lacks_a_tag()).count()
        keyless, per_subject = kids.pop("", 0), kids.pop(OF_A_PERSON, 0)
        return Census(dict(kids), dict(index_kids), keyless, untagged, per_subject=per_subject)

    def _lacks_a_tag(self) -> Q:
        """Return a filter for the encrypted values that at least one blind index has not tagged."""
        positions = (
            StrIndex(self._stored, Value(f":{index.label}"))
            if index.is_named
            else _bar(self._stored)
            for index in self.field.blind_indexes.values()
        )
        lacks = Q(*(Exact(each, Value(0)) for each in positions), _connector=Q.OR)
        return _token_starts_with(self._stored, f"{crypto.VERSION}.") & lacks

    def _count_by_kids(self, using: str) -> Iterator[tuple[str, str, int]]:
        """Yield (key id, index key id, number of values). A combination may occur repeatedly."""
        __traceback_hide__ = True
        rows = self._rows(using).order_by()
        if allows_plaintext(self.field.seal_context):
            for raw in self.stored(using):
                yield ("", "", 1) if self.field.is_clear(raw, using) else (*_kids_in(raw), 1)
        elif rows.exists():  # Far cheaper than compiling the grouped query.
            groups = rows.annotate(
                outbox_kid=kid_and_dot(self._stored),
                outbox_index_kid=_index_kid_and_colon(self._stored),
            ).values_list("outbox_kid", "outbox_index_kid")
            for kid, index_kid, count in groups.annotate(n=Count("pk")):
                yield kid.removesuffix("."), index_kid.removesuffix(":"), count

    def remaining(self, task: Task) -> int:
        """Count the rows that are not yet encrypted with the keyring's primary key.

        If ``task.index`` is true, also count rows whose blind index tag is missing or outdated.
        """
        if self._has_to_open(task):
            return self.count_rewrites(task)
        left: int = self._rows(task.using).exclude(self._names_primary_keys(task)).count()
        return left

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of rows after the primary key ``after``; return the result."""
        return _rewrite_batch([self], task, after)[0]

    def selection(self, task: Task) -> tuple[Q, Any]:
        """Return a filter for the rows that may need work, and an expression to read with each."""
        current = self._names_primary_keys(task)
        rows = Q(**{f"{self.field.name}__isnull": False})
        if not self._has_to_open(task):
            rows &= ~current
        return rows, ExpressionWrapper(current, output_field=BooleanField())

    def rewrites(self, batch: list[Any], task: Task) -> Iterator[Rewrite]:
        """Yield the values of a batch that must be replaced.

        Each row has its primary key, the stored text, and the expression from ``selection()``.
        """
        __traceback_hide__ = True
        for pk, raw, is_current in batch:
            if raw == crypto.ERASED or self._stays_plaintext(raw, task.using):
                continue
            if not (is_current and self._is_current_when_opened(raw, task)):
                yield Rewrite(pk, raw, partial(self._replacement, raw, task))

    def count_rewrites(self, task: Task) -> int:
        """Read the whole column, and count the values that must be replaced."""
        __traceback_hide__ = True
        task = replace(task, dry_run=True, limit=2000)
        left, after = 0, None
        while True:
            [batch], after = _read_batch([self], task, after)
            left += sum(1 for _ in self.rewrites(batch, task))
            if after is None:
                return left

    # Reading.

    def stored(self, using: str, *, sample: bool = False) -> Iterator[str]:
        """Yield the column's stored texts without decrypting them, except NULL and erased values.

        If ``sample`` is true, read only a few hundred rows from each end of the table. In a small
        table, a value is then yielded twice.
        """
        if sample:
            rows = all_rows(self.field.model, using).values_list("pk", self._stored)
            # NULL is skipped here: filtering a sparse column would make the database scan the table.
            ends = chain(rows.order_by("pk")[:_SAMPLE], rows.order_by("-pk")[:_SAMPLE])
            yield from (column_text(raw) for _, raw in ends if raw not in (None, crypto.ERASED))
            return
        after: Any = None
        rows = self._rows(using).values_list("pk", self._stored)
        while batch := next_batch(rows, after, 2000):
            yield from (column_text(raw) for _, raw in batch)
            after = batch[-1][0]

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Decrypt a sample, and yield each value's key id and whether decryption succeeded.

        The sample has the table's first and last values, and the first and last values that were
        encrypted with each key in ``kids``.
        """
        __traceback_hide__ = True
        sample = set(self.stored(using, sample=True))
        for kid in kids:
            rows = self._rows(using).filter(_token_starts_with(self._stored, crypto.header(kid)))
            for order in ("pk", "-pk"):
                sample.update(rows.order_by(order).values_list(self._stored, flat=True)[:_SAMPLE])
        keyring()  # A keyring that cannot be loaded is an error, and not a failed value.
        keys = rows_by_id(map(crypto.subject_key_id, sample), using)
        for raw in sample:
            if not crypto.is_well_formed(raw) or self.field.is_clear(raw, using):
                continue
            key = keys.get(crypto.subject_key_id(raw))
            try:
                self._plaintext(raw, using, None if key is None else key.wrapped)
            except SubjectErased, KeyringError:
                continue  # The checks of the keyrings report a missing keyring.
            except EncryptionError:
                yield _kids_in(raw)[0], False
            else:
                yield _kids_in(raw)[0], True

    def right_tags(self, raw: str, using: str) -> list[crypto.Tags]:
        """Return the tags that this value should have under each active index key, primary first.

        Return an empty list for plaintext and unreadable values, which are reported elsewhere.
        """
        __traceback_hide__ = True
        if not crypto.looks_encrypted(raw):
            return []
        try:
            if crypto.subject_key_id(raw) is None:
                plaintext = open_stored(raw, keyring(), self.field.seal_context)
            else:
                plaintext = self.field.decrypt(raw, keyring(), using)
        except EncryptionError:
            return []
        return self._tags_of(plaintext, using)

    def _tags_of(self, plaintext: bytes, using: str) -> list[crypto.Tags]:
        __traceback_hide__ = True
        if not self.field.blind_indexes:
            return [crypto.Tags()]
        keys = fingerprints.verify_for_searching(keyring(INDEX), using)
        return list(map(self.field.tags_under, keys, repeat(plaintext)))

    def _has_to_open(self, task: Task) -> bool:
        """Return whether values that already use the current encryption key must be decrypted too.

        Only decryption reveals an outdated blind index tag, or plaintext that looks like
        ciphertext.
        """
        makes_tags = task.index and bool(self.field.blind_indexes)
        return makes_tags or allows_plaintext(self.field.seal_context)

    def _is_current_when_opened(self, raw: str, task: Task) -> bool:
        if self.field.is_clear(raw, task.using):
            return False
        try:
            right = self.right_tags(raw, task.using) if task.index else []
        except PartFailed:
            return False  # Rewriting the value reports the error.
        return not right or crypto.parse(raw).tags in right

    def _rows(self, using: str) -> Any:
        rows = all_rows(self.field.model, using)
        rows = rows.exclude(**{f"{self.field.name}__isnull": True})
        return rows.exclude(Exact(self._stored, Value(crypto.ERASED)))

    def _names_primary_keys(self, task: Task) -> Q:
        """Return a filter for the rows that already use the current (primary) encryption key.

        If ``task.index`` is true, their blind index tag must use the current index key too.
        """
        current = _token_starts_with(self._stored, crypto.header(keyring().primary.kid))
        # Code with a plain field may have appended text to the token.
        current &= ~Q(Regex(self._stored, crypto.STRAY_PATTERN))
        if not task.index:
            return current
        wanted = f"{keyring(INDEX).primary.kid}:" if self.field.blind_indexes else ""
        return current & Q(Exact(_index_kid_and_colon(self._stored), Value(wanted)))

    # Writing.

    def _plaintext(self, raw: str, using: str, wrapped: str | None = None) -> bytes:
        __traceback_hide__ = True
        if self.field.is_clear(raw, using):
            refuse_damaged(raw, using)
            return self.field.plaintext_of(self.field.read_plaintext(raw))
        if not crypto.looks_encrypted(raw):
            raise PlaintextFound(
                "the value is plaintext. To encrypt it, list the field in"
                ' OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"].'
            )
        return self.field.decrypt(raw, keyring(), using, wrapped)

    def _stays_plaintext(self, raw: str, using: str) -> bool:
        """Return whether the value is plaintext that a process with a plain field may still need."""
        __traceback_hide__ = True
        return writes_plaintext(self.field.seal_context) and self.field.is_clear(raw, using)

    def _replacement(self, raw: str, task: Task) -> StoredValue:
        """Return the new ciphertext, which the field decrypts to verify it before it is written."""
        __traceback_hide__ = True
        return StoredValue(self._reencrypted(raw, task), self.field.seal_context)

    def _reencrypted(self, raw: str, task: Task) -> str:
        __traceback_hide__ = True
        field, context = self.field, self.field.seal_context
        try:
            plaintext = self._plaintext(raw, task.using)
        except SubjectErased:
            return crypto.ERASED
        is_clear = field.is_clear(raw, task.using)
        # A history table may hold a token, and so a tag, of the column that it copies.
        renew_tag = is_clear or task.index or field.original_context is not None
        tags = field.tags_for(plaintext, task.using) if renew_tag else crypto.parse(raw).tags
        key = verify_for_writing(keyring(), task.using)
        return seal(plaintext, key, context, *tags)


def _read_batch(
    columns: Sequence[FieldSource], task: Task, after: Any
) -> tuple[list[list[Any]], Any]:
    """Return the next batch of each column of one table, and the position after it or None."""
    __traceback_hide__ = True
    filters, details = zip(*(each.selection(task) for each in columns), strict=True)
    texts = [stored_text(each.field) for each in columns]
    rows = all_rows(columns[0].field.model, task.using).filter(Q(*filters, _connector=Q.OR))
    read = next_batch(rows.values_list("pk", *texts, *details), after, task.limit)
    batches: list[list[Any]] = [[] for _ in columns]
    for pk, *values in read:
        for batch, raw, detail in zip(batches, values, values[len(columns) :], strict=False):
            if raw is not None:
                batch.append((pk, column_text(raw), detail))
    return batches, read[-1][0] if len(read) == task.limit else None


def _rewrite_batch(columns: Sequence[FieldSource], task: Task, after: Any) -> list[Step]:
    """Rewrite the next batch of rows of one table, and return the result for each column."""
    __traceback_hide__ = True
    batches, end = _read_batch(columns, task, after)
    writer = RowWriter(task.using)
    with reading_once():  # The columns of a row usually need the same person's key.
        rewrites = [
            list(it.rewrites(batch, task)) for it, batch in zip(columns, batches, strict=True)
        ]
    for source, planned in zip(columns, rewrites, strict=True):
        for pk, old, new in planned:
            try:
                writer.add(source.field, pk, old, new())
            except EncryptionError as error:
                writer.failures[source.field][pk] = str(error)
            except ValidationError, ValueError, TypeError:
                reason = "the plaintext is not valid for the field's type."
                writer.failures[source.field][pk] = reason
    if not task.dry_run:
        writer.write()
    changed = writer.added if task.dry_run else writer.changed
    steps = []
    for source in columns:
        failures = starmap(UnchangedRow, writer.failures[source.field].items())
        steps.append(Step(end, changed[source.field], writer.raced[source.field], tuple(failures)))
    return steps


def next_batch(rows: Any, after: Any, limit: int) -> list[Any]:
    """Return up to ``limit`` rows whose primary key is greater than ``after``, in that order.

    If ``after`` is None, start at the first row.
    """
    if after is not None:
        rows = rows.filter(pk__gt=after)
    return list(rows.order_by("pk")[:limit])


# Extract the key ids from a stored value: ``[<index kid>:<32 hex>|]ob1.g.<kid>.…``.
#
# Django resolves and compiles a subexpression again wherever it occurs. Cutting off the separator after an id
# would need a condition that repeats several, so that is left to Python.


def _kids_in(raw: str) -> tuple[str, str]:
    token = crypto.parse(raw)
    kid = token.kid if crypto.subject_key_id(raw) is None else OF_A_PERSON
    return kid, token.tags.kid


def _bar(stored: Any) -> Any:
    """Return a SQL expression for the position of the ``|`` in a stored value, or 0 without one.

    The ``|`` separates the blind index tag from the ciphertext that follows it.
    """
    head = Substr(stored, 1, crypto.TAG_LENGTH + len(crypto.AFTER_TAG))
    return StrIndex(head, Value(crypto.AFTER_TAG))


def _token_starts_with(stored: Any, prefix: str) -> Q:
    return Q(Exact(Substr(stored, _bar(stored) + 1, len(prefix)), Value(prefix)))


def kid_and_dot(stored: Any) -> Any:
    """Return a SQL expression that extracts the key id and the dot after it from a stored value.

    The expression gives an empty string if the value is not encrypted, and the placeholder
    ``OF_A_PERSON`` if it is encrypted with a person's own key.
    """
    rest = Substr(stored, _bar(stored) + (len(crypto.PREFIX) + 1), KID_LENGTH + 1)
    kid = Substr(rest, 1, StrIndex(rest, Value(".")))
    return Case(
        When(_token_starts_with(stored, crypto.PREFIX), then=kid),
        When(_token_starts_with(stored, crypto.SUBJECT_PREFIX), then=Value(OF_A_PERSON)),
        default=Value(""),
    )


def _index_kid_and_colon(stored: Any) -> Any:
    """Return a SQL expression that extracts the index key id, plus a colon, from a stored value.

    The result is empty if the value has no blind index tag.
    """
    tag = Substr(stored, 1, _bar(stored))
    before_named = StrIndex(stored, Value(crypto.BEFORE_NAMED))
    named = Substr(stored, before_named + 1, KID_LENGTH + 1)
    has_only_named = Q(
        Exact(StrIndex(stored, Value(f"{crypto.VERSION}.")), Value(1)),
        GreaterThan(before_named, Value(0)),
    )
    return Case(
        When(has_only_named, then=Substr(named, 1, StrIndex(named, Value(":")))),
        default=Substr(stored, 1, StrIndex(tag, Value(":"))),
    )
