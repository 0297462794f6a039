"""Let ``outbox_keys`` and ``outbox_reencrypt`` process dead letters, tracebacks and the keys' secret.

Encrypted rows are always counted and re-encrypted. Plaintext rows are encrypted if the project has
a keyring. ``JsonColumnSource`` does the same for the JSON columns of other parts.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any

from django.db.models import Model, Q, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Contains

from django_outbox.consumers.failures import encrypted_traceback, traceback_in
from django_outbox.databases import database_for
from django_outbox.encryption.conf import DEFAULT, encryption_settings, keyring
from django_outbox.encryption.exceptions import EncryptionError, KeyDisabled
from django_outbox.encryption.jwe import member_subject_key
from django_outbox.encryption.keys.fingerprints import key_problem, known_fingerprints
from django_outbox.encryption.rotation import Census, Source, Step, Task, UnchangedRow
from django_outbox.encryption.scanning.bulk_update import Change, in_statements, update_rows
from django_outbox.encryption.scanning.locations import databases_with
from django_outbox.foundation.orm.tables import all_rows
from django_outbox.models import (
    DeadLetterStatus,
    KeySecret,
    StoredDeadLetter,
    StoredFailure,
)
from django_outbox.models.encrypted_json import ENCRYPTED, token_in, verify_key
from django_outbox.operations.dead_letters.content import (
    content_of,
    raw_in,
    replace_tokens,
    tokens_in,
)
from django_outbox.operations.personal_data.tokens import (
    NeededKey,
    binding_of,
    can_decrypt,
    can_renew,
    census_of,
    imported_key,
    kid_of,
    renewed,
)
from django_outbox.parts import has_keyring
lazy from django_outbox.producer.key_secret import encrypted_secret, secret_in

#: The number of rows that one query reads, and the most values that are decrypted to test one key.
#: It is small because responses can be large.
_CHUNK = 100


class JsonColumnSource(ABC):
    """Lets the key management commands count, test and re-encrypt the values of one JSON column."""

    model: type[Model]
    column: str
    #: A filter for the rows that have a value in the column.
    finished: Q
    #: A static method that returns a row's value, decrypting it if necessary.
    read: Callable[[Any], Any]
    marker: str = ENCRYPTED
    reports_all_work = True

    def __init__(self) -> None:
        self.name = f"{self.model._meta.label_lower}.{self.column}"
        self.columns: Sequence[tuple[type[Model], str]] = [(self.model, self.column)]

    @abstractmethod
    def is_on(self) -> bool:
        """Return whether the settings ask for new values to be encrypted."""

    @abstractmethod
    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the row's value with the keyring's primary key, and return the new column values.

        The values of the columns other than ``column`` must be the same for every row.
        """

    def databases(self) -> Iterable[str]:
        """Return the aliases of the databases that have the table."""
        return databases_with(self.model)

    def census(self, using: str) -> Census:
        """Count the values by key id, without decrypting them."""
        kids = Counter(kid for _, kid in self._all_kids(using))
        keyless = kids.pop("", 0)
        return Census(dict(kids), keyless=keyless)

    def try_decrypting(self, using: str, kids: Collection[str] = ()) -> Iterator[tuple[str, bool]]:
        """Decrypt a sample, and yield each value's key id and whether decryption succeeded.

        The sample is extended until every key id in ``kids`` has been tried, or no row is left.
        """
        tried = Counter[str]()
        sample: dict[Any, str] = {}
        for position, (pk, kid) in enumerate(self._all_kids(using)):
            if position >= _CHUNK and all(tried[each] for each in kids):
                break
            if kid and tried[kid] < _CHUNK:
                tried[kid] += 1
                sample[pk] = kid
        for pks in batched(sample, _CHUNK, strict=False):
            for row in all_rows(self.model, using).filter(pk__in=pks):
                try:
                    self.read(row)
                except EncryptionError:
                    yield sample[row.pk], False
                else:
                    yield sample[row.pk], True

    def remaining(self, task: Task) -> int:
        """Count the values that still have to be encrypted with the keyring's primary key."""
        left, after = 0, None
        while True:
            after, batch = self._kids(task.using, after, _CHUNK)
            left += len(self.outdated(batch, task.using))
            if after is None:
                return left

    def outdated(self, batch: list[tuple[Any, str]], using: str) -> list[Any]:
        """Return the ids of the rows that must be rewritten, given each row's id and key id."""
        return [pk for pk, kid in batch if kid != keyring().primary.kid]

    def step(self, task: Task, after: Any) -> Step:
        """Re-encrypt the next batch of rows, starting after the row id ``after``.

        Return a ``Step`` with the counts and the ``after`` for the next call, which is None after
        the last batch. With ``task.dry_run``, nothing is written.
        """
        limit = min(task.limit, _CHUNK)
        end, batch = self._kids(task.using, after, limit)
        outdated = self.outdated(batch, task.using)
        if not outdated:
            return Step(end)
        database = database_for(task.using)
        rows = all_rows(self.model, task.using).filter(self.finished, pk__in=outdated)
        if not task.dry_run:
            verify_key(task.using)
            rows = rows.select_for_update()

        def encrypt() -> Step:
            __traceback_hide__ = True
            written, failures = dict[Any, dict[str, Any]](), list[UnchangedRow]()
            with database.atomic():
                for row in rows.order_by("pk"):
                    try:
                        written[row.pk] = self.encrypted(row)
                    except EncryptionError as error:
                        failures.append(UnchangedRow(row.pk, str(error)))
                if written and not task.dry_run:
                    self._write(written, task.using)
            changed = len(written)
            return Step(end, changed, len(outdated) - changed - len(failures), tuple(failures))

        return database.retrying(encrypt)

    def _write(self, written: dict[Any, dict[str, Any]], using: str) -> None:
        """Store the results of ``encrypted()`` in the locked rows with these ids."""
        changes = [Change(pk, (columns[self.column],)) for pk, columns in written.items()]
        field = self.model._meta.get_field(self.column)
        for part in in_statements(changes, lambda change: len(str(change.new))):
            update_rows([field], part, using)
        others = dict(next(iter(written.values())))
        del others[self.column]
        if others:
            all_rows(self.model, using).filter(pk__in=list(written)).update(**others)

    def _all_kids(self, using: str) -> Iterator[tuple[Any, str]]:
        after = None
        while True:
            after, batch = self._kids(using, after, _CHUNK)
            yield from batch
            if after is None:
                return

    def _kids(self, using: str, after: Any, limit: int) -> tuple[Any, list[tuple[Any, str]]]:
        """Read up to ``limit`` rows after the row id ``after``, and find each row's encryption key.

        Return the ``after`` for the next call, which is None after the last batch, and a list of
        (row id, key id) pairs. The key id is empty if the value is damaged or is plaintext.
        Plaintext rows are listed only if ``is_on()`` is true.
        """
        rows = all_rows(self.model, using).filter(self.finished).order_by("pk")
        is_on = self.is_on()
        if not is_on:
            # Omit the leading "$", because MongoDB would interpret the word as a field name.
            rows = rows.filter(Contains(Cast(self.column, TextField()), ENCRYPTED[1:]))
        if after is not None:
            rows = rows.filter(pk__gt=after)
        batch = list(rows.values_list("pk", self.column)[:limit])
        tokens = [(pk, token_in(value)) for pk, value in batch]
        end = batch[-1][0] if len(batch) == limit else None
        return end, [(pk, kid_of(token or "")) for pk, token in tokens if token or is_on]


class DeadLetterSource(JsonColumnSource):
    """Lets the key management commands process the dead letters that are stored in the database."""

    model, column, finished = StoredDeadLetter, "content", Q(status=DeadLetterStatus.DEAD)
    read = staticmethod(raw_in)

    def is_on(self) -> bool:
        """Return whether dead letters should be encrypted, which they are if a keyring is
        configured.
        """
        return has_keyring()

    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the dead letter and the fields in it with the current key, and return ``content``."""
        __traceback_hide__ = True
        return {"content": content_of(replace_tokens(raw_in(row), _current), row.fingerprint)}

    def outdated(self, batch: list[tuple[Any, str]], using: str) -> list[Any]:
        """Return the ids of the dead letters that have an old key, or contain a field that has one."""
        __traceback_hide__ = True
        pks = super().outdated(batch, using)
        others = [pk for pk, _ in batch if pk not in pks]
        for row in all_rows(self.model, using).filter(self.finished, pk__in=others):
            with suppress(EncryptionError):  # The row itself is reported as unreadable.
                raw = raw_in(row)
                if replace_tokens(raw, _current) != raw:
                    pks.append(row.pk)
        return pks

    def census(self, using: str) -> Census:
        """Count the dead letters by key id, and the encrypted payload fields inside them too."""
        needed = Counter(NeededKey(kid) for _, kid in self._all_kids(using))
        unusable = None
        for token in self._inner_tokens(using):
            if (place := binding_of(token)) and member_subject_key(token) is None:
                if unusable is None:
                    unusable = _unusable_keys(using)
                if _needs_own_key(token, place["topic"], unusable):
                    needed[NeededKey(kid_of(token))] += 1
                else:
                    needed[imported_key(token, place["topic"])] += 1
        return census_of(needed, {})

    def _inner_tokens(self, using: str) -> Iterator[str]:
        __traceback_hide__ = True
        rows, after = all_rows(self.model, using).filter(self.finished).order_by("pk"), 0
        while chunk := list[Any](rows.filter(pk__gt=after)[:_CHUNK]):
            for row in chunk:
                with suppress(EncryptionError):  # The row itself is reported as unreadable.
                    yield from tokens_in(raw_in(row))
            after = chunk[-1].pk


def _current(token: str) -> str:
    return renewed(token) if can_renew(token) else token


def _unusable_keys(using: str) -> dict[str, EncryptionError]:
    """Return the ids of this project's keys that cannot decrypt now, each with the reason."""
    known = known_fingerprints(using)
    kids = {kid for name, kid in known if name == DEFAULT}
    try:
        ring = keyring()
    except EncryptionError as error:
        return dict.fromkeys(kids, error)
    return {kid: why for kid in {*kids, *ring.keys} if (why := key_problem(ring, kid, known))}


def _needs_own_key(token: str, topic: str, unusable: dict[str, EncryptionError]) -> bool:
    """Return whether a field in a dead letter needs this project's key, and not another service's."""
    if can_decrypt(token, imported=True):
        return False
    if (why := unusable.get(kid_of(token))) is None:
        return can_decrypt(token)
    # Only the id is known. A disabled key may be the right one, so it must not be destroyed.
    return isinstance(why, KeyDisabled) or topic not in encryption_settings().topic_providers


class TracebackSource(JsonColumnSource):
    """Lets the key management commands process the stored tracebacks of failed handlers."""

    model, column, finished = StoredFailure, "traceback", Q(traceback__isnull=False)
    read = staticmethod(traceback_in)

    def is_on(self) -> bool:
        """Return whether tracebacks should be encrypted, which they are if the project has a keyring."""
        return has_keyring()

    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the traceback with the current key, and return the new value of ``traceback``."""
        return {"traceback": encrypted_traceback(row, self.read(row))}


class KeySecretSource(JsonColumnSource):
    """Lets the key management commands process the secret of ``Replace`` and ``Unique`` keys."""

    model = KeySecret
    column = "secret"
    finished = Q()

    @staticmethod
    def read(row: Any) -> Any:
        """Return the secret, decrypted if necessary."""
        return secret_in(row)

    def is_on(self) -> bool:
        """Return whether the secret should be encrypted, which it is if the project has a keyring."""
        return has_keyring()

    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the secret with the current key, and return the new value of ``secret``."""
        return {"secret": encrypted_secret(self.read(row))}


def sources() -> dict[str, Source]:
    """Return the columns of this module for key rotation, by name."""
    found = (DeadLetterSource(), TracebackSource(), KeySecretSource())
    return {source.name: source for source in found}
