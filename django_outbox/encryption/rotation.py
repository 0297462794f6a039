"""Key rotation: re-encrypt stored values while the system runs, and destroy unused keys.

A source is whatever holds sealed values: a column of a model, or what another app registers. One pass walks
it in batches by primary key and writes only where the stored text is still the one that was read. Progress
is not recorded: the stored text names its key, so a run that was killed resumes where it stopped. A
run is done when a count finds nothing left, not when it reached the end.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import chain
from typing import Any, Protocol

from django.core.exceptions import ValidationError
from django.db import (
    IntegrityError,
    OperationalError,
    connections,
    transaction,
)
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
from django.db.models.lookups import Exact

from django_outbox.encryption import conf, crypto, fingerprints
from django_outbox.encryption.bulk_update import Change, in_statements, update_rows
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyringError,
    PlaintextFound,
    StillInUse,
    UnknownKey,
)
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.fingerprints import verify_for_writing
from django_outbox.encryption.keyrings import KID_LENGTH, Key, KeyState
from django_outbox.encryption.locations import all_rows, database_identity, databases_with
from django_outbox.encryption.masking import StoredValue
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.queries import stored_text
from django_outbox.encryption.survey import Survey, locations_of, survey

# What a source is, and what it says of its values.


@dataclass(frozen=True, slots=True)
class Census:
    """How many values a source holds, by the key each names. Values that are NULL do not count."""

    kids: Mapping[str, int] = field(default_factory=dict)
    index_kids: Mapping[str, int] = field(default_factory=dict)
    #: In clear, or too damaged to name a key.
    keyless: int = 0
    #: Sealed, but without the tag that the source's blind index needs.
    untagged: int = 0

    @property
    def total(self) -> int:
        """All values."""
        return sum(self.kids.values()) + self.keyless


@dataclass(frozen=True, slots=True)
class UnchangedRow:
    """A row that could not be re-encrypted. ``reason`` never holds its value."""

    pk: Any
    reason: str


#: A public alias, which custom sources import.
Failure = UnchangedRow


@dataclass(frozen=True, slots=True)
class Step:
    """The result of one batch. ``after`` is where the next begins; None when there is none."""

    after: Any
    changed: int = 0
    #: Written by somebody else between reading and writing; the next pass looks again.
    raced: int = 0
    failures: tuple[UnchangedRow, ...] = ()


@dataclass(frozen=True, slots=True)
class Task:
    """The options of one run over a source. ``index``: new tags too, under the primary index key."""

    using: str = "default"
    index: bool = False
    dry_run: bool = False
    limit: int = 500
    pause: timedelta = timedelta(0)


class Source(Protocol):
    """Something that holds sealed values and can give them the primary key.

    Each call is a unit of its own: ``step`` reads at most ``task.limit`` values above ``after``, and
    either writes a new one or leaves the old one whole.
    """

    name: str

    def databases(self) -> Iterable[str]:
        """The aliases of the databases that hold values of this source.

        In a project with tenants, this is called once with no tenant active and once for each tenant.
        """
        ...

    def census(self, using: str) -> Census:
        """Count the values by the keys that they name."""
        ...

    def remaining(self, task: Task) -> int:
        """Count the values that are not yet as the task wants them."""
        ...

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch above ``after`` (None: from the start)."""
        ...


_registered: dict[str, Source] = {}


def register_source(source: Source) -> None:
    """Let ``outbox_keys`` and ``outbox_reencrypt`` reach values that no model field holds.

    For an app's ``ready()``. Registering the same name again replaces the source.
    """
    _registered[source.name] = source


def sources() -> list[Source]:
    """Every encrypted field of every model, by its label, and what was registered."""
    columns = [FieldSource(each) for each in encrypted_fields()]
    return [*sorted(columns, key=lambda source: source.name), *_registered.values()]


def is_on(source: Source, alias: str) -> bool:
    """Whether the database of this alias holds values of the source, and is no replica."""
    return any(database_identity(using) == database_identity(alias) for using in source.databases())


# Re-encrypt a source.

#: Ends a run that concurrent writes would keep going.
_MAX_PASSES = 10


@dataclass(slots=True)
class Result:
    """The result of a whole run, which is done when nothing is left."""

    changed: int = 0
    raced: int = 0
    left: int = 0
    failures: dict[Any, str] = field(default_factory=dict)


def reencrypt(
    source: Source, task: Task, report: Callable[[Step], None] = lambda step: None
) -> Result:
    """Re-encrypt every value of the source under the primary key. ``report`` is called after each batch."""
    result = Result()
    for _ in range(1 if task.dry_run else _MAX_PASSES):
        moved = 0
        result.failures.clear()
        for step in _steps(source, task):
            moved += step.changed + step.raced
            result.changed += step.changed
            result.raced += step.raced
            result.failures |= {failure.pk: failure.reason for failure in step.failures}
            report(step)
        result.left = source.remaining(task)
        if not result.left or not moved:
            break
    return result


def _steps(source: Source, task: Task) -> Iterator[Step]:
    after: Any = None
    while True:
        step = source.step(task, after)
        yield step
        after = step.after
        if after is None:
            return
        if task.pause:
            time.sleep(task.pause.total_seconds())


def census(surveyed: Survey | None = None) -> dict[str, dict[str, Census]]:
    """Count every source's values, by source and location."""
    found = (surveyed or survey(sources())).found
    counts: dict[str, dict[str, Census]] = {}
    for source in sources():
        counts[source.name] = {}
        for location in found[source.name]:
            with location.entered():
                counts[source.name][str(location)] = source.census(location.alias)
    return counts


# Destroy a key.

#: Seconds after which every process has noticed that a key was given up, and has committed what it
#: sealed right before.
NOTICED_AFTER = fingerprints.KNOWN_FOR + 30


def destroy(
    ring_name: str,
    kid: str,
    wait: Callable[[float], None] = time.sleep,
    *,
    ignore: Collection[str] = (),
) -> Key:
    """Destroy a key: its fingerprint stays, so that the id cannot come back unnoticed.

    Processes with an older keyring may still seal under it. So it is marked first, and counted again
    when all of them have noticed: ``wait`` is called with the seconds that takes.

    Returns what is to stand in the keyring in its place; the key itself is removed there, by a
    person. Raises ``StillInUse`` while one value names it or a table cannot be inspected
    (``ignore`` names those to accept), ``KeyringError`` for the primary key; then,
    and when it is interrupted, the key is as it was. Killed, it leaves a key that seals nothing and
    still opens: run again, it ends its work or takes the mark back.
    """
    ring = conf.keyring(ring_name)
    key = ring.keys.get(kid)
    if key is None:
        raise UnknownKey("is not in the keyring.", kid=kid, place=ring_name)
    if key.state is KeyState.PRIMARY:
        raise KeyringError(
            "is the primary key. Make another one primary first.", kid=kid, place=ring_name
        )
    marked = locations_of(KeyFingerprint)
    try:
        # Before the mark too: whoever rightly seals under the key is not to be stopped.
        _refuse_used(ring_name, kid, ignore)
        for location in marked:
            with location.entered():
                fingerprints.mark_destroyed(ring, key, location.alias)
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
    surveyed = survey(sources(), everywhere=True, ignore=ignore)
    in_use: Counter[str] = Counter()
    for name, by_database in census(surveyed).items():
        for counted in by_database.values():
            kids = counted.index_kids if ring_name == conf.INDEX else counted.kids
            in_use[name] += kids.get(kid, 0)
    if in_use.total():
        where = ", ".join(f"{name} {count:,}" for name, count in in_use.items() if count)
        option = " --index" if ring_name == conf.INDEX else ""
        raise StillInUse(
            f"is in use: {where}. Run outbox_reencrypt{option} first. What it leaves alone, published"
            " messages for example, has to be pruned.",
            kid=kid,
            place=ring_name,
        )
    if surveyed.gaps:
        gaps = "\n".join(map(str, surveyed.gaps))
        raise StillInUse(
            f"may still be in use, because not all values could be counted.\n{gaps}",
            kid=kid,
            place=ring_name,
        )


# A model's encrypted column as a source of sealed values.

#: How often a batch is tried that a deadlock or a lock timeout ended.
_TRIES = 6
#: Rows at either end of a table that are looked at where all of them would take too long.
_SAMPLE = 500


class FieldSource:
    """One encrypted field. Batches go by primary key; a write compares with what was read."""

    def __init__(self, field: EncryptedField) -> None:
        self.field = field
        self.name = f"{field.model._meta.label_lower}.{field.name}"
        self.columns: Sequence[tuple[type[Model], str]] = [(field.model, str(field.column))]
        self.marker: str = crypto.PREFIX
        self._stored = stored_text(field)

    def databases(self) -> Iterable[str]:
        """Where the model's table is."""
        return databases_with(self.field.model)

    def census(self, using: str) -> Census:
        """Count by the ids that the stored texts begin with. Opens nothing, unless some may be clear."""
        kids: Counter[str] = Counter()
        index_kids: Counter[str] = Counter()
        untagged = 0
        for kid, index_kid, count in self._count_by_kids(using):
            kids[kid] += count
            if index_kid:
                index_kids[index_kid] += count
            elif kid and self.field.blind_index is not None:
                untagged += count
        keyless = kids.pop("", 0)
        return Census(dict(kids), dict(index_kids), keyless, untagged)

    def _count_by_kids(self, using: str) -> Iterator[tuple[str, str, int]]:
        """The ids of the keys and index keys that values name, and how many values do."""
        __traceback_hide__ = True
        rows = self._rows(using).order_by()
        if allows_plaintext(self.field.seal_context):
            for raw in self.stored(using):
                yield ("", "", 1) if self.field.is_clear(raw, using) else (*_kids_in(raw), 1)
        elif rows.exists():  # Far cheaper than compiling the grouped query.
            groups = rows.annotate(
                outbox_kid=_kid_and_dot(self._stored),
                outbox_index_kid=_index_kid_and_colon(self._stored),
            ).values_list("outbox_kid", "outbox_index_kid")
            for kid, index_kid, count in groups.annotate(n=Count("pk")):
                yield kid.removesuffix("."), index_kid.removesuffix(":"), count

    def remaining(self, task: Task) -> int:
        """Count the rows that are not under the primary key (and index key), or have a wrong tag."""
        left: int = self._rows(task.using).exclude(self._names_primary_keys(task)).count()
        if left or not self._has_to_open(task):
            return left
        return sum(not self._is_current_when_opened(raw, task) for raw in self.stored(task.using))

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch."""
        __traceback_hide__ = True
        rows = self._rows(task.using)
        if not self._has_to_open(task):
            rows = rows.exclude(self._names_primary_keys(task))
        current = ExpressionWrapper(self._names_primary_keys(task), output_field=BooleanField())
        batch = _batch(rows.values_list("pk", self._stored, current), after, task.limit)
        changes: list[Change] = []
        failures: list[UnchangedRow] = []
        for pk, raw, is_current in batch:
            if is_current and self._is_current_when_opened(raw, task):
                continue
            try:
                value = StoredValue(self._reencrypted(raw, task), self.field.seal_context)
                changes.append(Change(pk, (value,), old=raw))
            except EncryptionError as error:
                failures.append(UnchangedRow(pk, str(error)))
            except (ValidationError, ValueError, TypeError):
                failures.append(UnchangedRow(pk, "a clear value that is none of the field's type."))
        changed, raced = len(changes), 0
        if not task.dry_run:
            # On MongoDB a refused value would not roll back the rest of its batch.
            one_by_one = connections[task.using].vendor == "mongodb"
            for together in [[each] for each in changes] if one_by_one else [changes]:
                conflicts, refused = self._write(together, task.using)
                raced += conflicts
                changed -= conflicts + len(refused)
                failures += refused
        end = batch[-1][0] if len(batch) == task.limit else None
        return Step(end, changed, raced, tuple(failures))

    # Reading.

    def stored(self, using: str, *, sample: bool = False) -> Iterator[str]:
        """The stored texts, unopened: all, or those of the table's first and last rows."""
        if sample:
            rows = all_rows(self.field.model, using).values_list("pk", self._stored)
            # NULL is skipped here: filtering a sparse column would make the database scan the table.
            ends = chain(rows.order_by("pk")[:_SAMPLE], rows.order_by("-pk")[:_SAMPLE])
            yield from (raw for _, raw in ends if raw is not None)
            return
        after: Any = None
        rows = self._rows(using).values_list("pk", self._stored)
        while batch := _batch(rows, after, 2000):
            yield from (raw for _, raw in batch)
            after = batch[-1][0]

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Decrypt the table's first and last values, and the first and last ones under each of these keys."""
        __traceback_hide__ = True
        sample = set(self.stored(using, sample=True))
        for kid in kids:
            rows = self._rows(using).filter(_token_starts_with(self._stored, crypto.header(kid)))
            for order in ("pk", "-pk"):
                sample.update(rows.order_by(order).values_list(self._stored, flat=True)[:_SAMPLE])
        ring = keyring()
        for raw in sample:
            if not crypto.is_well_formed(raw) or self.field.is_clear(raw, using):
                continue
            try:
                self.field.decrypt(raw, ring)
            except EncryptionError:
                yield _kids_in(raw)[0], False
            else:
                yield _kids_in(raw)[0], True

    def has_wrong_tag(self, raw: str, using: str) -> bool:
        """Whether look-ups miss this value: it has no tag, or one that other normalisers made.

        Clear and unreadable values are for others to report.
        """
        __traceback_hide__ = True
        index = self.field.blind_index
        if index is None or not crypto.looks_sealed(raw):
            return False
        try:
            text = open_stored(raw, keyring(), self.field.seal_context).decode()
        except EncryptionError:
            return False
        return crypto.parse(raw).tag not in index.tags(text, using)

    def _has_to_open(self, task: Task) -> bool:
        """Whether values that name the primary keys still have to be opened to know that they are current.

        A tag by other normalisers looks like a right one, and a clear value may look like a sealed one.
        """
        makes_tags = task.index and self.field.blind_index is not None
        return makes_tags or allows_plaintext(self.field.seal_context)

    def _is_current_when_opened(self, raw: str, task: Task) -> bool:
        if self.field.is_clear(raw, task.using):
            return False
        return not (task.index and self.has_wrong_tag(raw, task.using))

    def _rows(self, using: str) -> Any:
        rows = all_rows(self.field.model, using)
        return rows.exclude(**{f"{self.field.name}__isnull": True})

    def _names_primary_keys(self, task: Task) -> Q:
        """Whether a value names the keys that the task wants."""
        current = _token_starts_with(self._stored, crypto.header(keyring().primary.kid))
        if not task.index:
            return current
        has_index = self.field.blind_index is not None
        wanted = f"{keyring(INDEX).primary.kid}:" if has_index else ""
        return current & Q(Exact(_index_kid_and_colon(self._stored), Value(wanted)))

    # Writing.

    def _reencrypted(self, raw: str, task: Task) -> str:
        __traceback_hide__ = True
        field, context = self.field, self.field.seal_context
        tag: str | None
        if field.is_clear(raw, task.using):
            plaintext = field.plaintext_of(field.read_plaintext(raw))
            tag, renew_tag = None, True
        elif crypto.looks_sealed(raw):
            plaintext = field.decrypt(raw, keyring())
            tag = crypto.parse(raw).tag
            # A history table may hold a token, and so a tag, of the column that it copies.
            renew_tag = task.index or field.original_context is not None
        else:
            raise PlaintextFound(
                'a clear value. Name the field in OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"] to seal it.'
            )
        if renew_tag:
            index = field.blind_index
            tag = None if index is None else index.tag(plaintext.decode(), task.using)
        key = verify_for_writing(keyring(), task.using)
        return seal(plaintext, key, context, tag)

    def _write(self, changes: list[Change], using: str) -> tuple[int, list[UnchangedRow]]:
        """Returns how many values others had written meanwhile, and those that were refused."""
        __traceback_hide__ = True
        for attempt in range(1, _TRIES + 1):
            try:
                with transaction.atomic(using=using):
                    return len(changes) - self._update(changes, using), []
            except IntegrityError:
                # A tag collided. Bisecting the batch finds the row.
                if len(changes) == 1:
                    reason = "another row has the same value, and it must be unique."
                    return 0, [UnchangedRow(changes[0].pk, reason)]
                middle = len(changes) // 2
                raced, failures = self._write(changes[:middle], using)
                more_raced, more_failures = self._write(changes[middle:], using)
                return raced + more_raced, failures + more_failures
            except OperationalError:
                # A deadlock or lock timeout took the whole batch back: nothing is half done.
                if attempt == _TRIES:
                    raise
        raise AssertionError("unreachable")

    def _update(self, changes: list[Change], using: str) -> int:
        """Write each value where the column still holds the text that was read. Returns how many.

        Every new text is opened on its way: nothing is written that cannot be read.
        """
        __traceback_hide__ = True
        batches = in_statements(changes, lambda change: 2 * len(change.old or ""))
        return sum(update_rows([self.field], batch, using) for batch in batches)


def _batch(rows: Any, after: Any, limit: int) -> list[Any]:
    """The next rows by primary key, which is their first column."""
    if after is not None:
        rows = rows.filter(pk__gt=after)
    return list(rows.order_by("pk")[:limit])


# How a stored text names its keys: ``[<index kid>:<32 hex>|]ob1.g.<kid>.…``.
#
# Django resolves and compiles a subexpression again wherever it occurs. Cutting off the separator after an id
# would need a condition that repeats several, so that is left to Python.


def _kids_in(raw: str) -> tuple[str, str]:
    token = crypto.parse(raw)
    return token.kid, (token.tag or "").partition(":")[0]


def _bar(stored: Any) -> Any:
    """The position of the bar after a tag; 0 where there is none."""
    head = Substr(stored, 1, crypto.TAG_LENGTH + len(crypto.AFTER_TAG))
    return StrIndex(head, Value(crypto.AFTER_TAG))


def _token_starts_with(stored: Any, prefix: str) -> Q:
    return Q(Exact(Substr(stored, _bar(stored) + 1, len(prefix)), Value(prefix)))


def _kid_and_dot(stored: Any) -> Any:
    """``<kid>.``; empty for a text that is no token."""
    rest = Substr(stored, _bar(stored) + (len(crypto.PREFIX) + 1), KID_LENGTH + 1)
    kid = Substr(rest, 1, StrIndex(rest, Value(".")))
    return Case(When(_token_starts_with(stored, crypto.PREFIX), then=kid), default=Value(""))


def _index_kid_and_colon(stored: Any) -> Any:
    """``<index kid>:``; empty for a text without a tag."""
    tag = Substr(stored, 1, _bar(stored))
    return Substr(stored, 1, StrIndex(tag, Value(":")))
