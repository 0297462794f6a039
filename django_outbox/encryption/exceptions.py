"""The exceptions for problems with keys and encrypted values.

Their messages never include a value, its ciphertext or a key. They name the model field, row or
message, and the key id, and they say what to do.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any


def one_line(value: object) -> str:
    """Return the value as text, with line breaks and terminal controls escaped."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(value))


class EncryptionError(Exception):
    """The base class of all errors of ``django_outbox.encryption``.

    Each of the optional arguments is None if it is not known.

    :param reason: What went wrong.
    :param kid: The id of the key that is involved.
    :param place: The field (such as ``crm.customer.tax_id``), keyring or topic that is involved.
    :param pk: The primary key of the row that holds the value.
    """

    def __init__(
        self, reason: str, *, kid: str | None = None, place: str | None = None, pk: object = None
    ) -> None:
        super().__init__(reason)
        self.reason = reason
        self.kid = kid
        self.place = place
        self.pk = pk

    def __str__(self) -> str:
        where = [] if self.place is None else [self.place]
        if self.pk is not None:
            where.append(f"pk {one_line(self.pk)}")
        if self.kid is not None:
            where.append(f"key {self.kid!r}")
        return f"{', '.join(where)}: {self.reason}" if where else self.reason

    def __reduce__(self) -> tuple[object, ...]:
        return _rebuilt, (type(self), self.reason, self.kid, self.place, self.pk), vars(self)


def _rebuilt(
    cls: type[EncryptionError], reason: str, kid: str | None, place: str | None, pk: object
) -> EncryptionError:
    return cls(reason, kid=kid, place=place, pk=pk)


class EncryptionSettingsError(EncryptionError):
    """The ``OUTBOX_ENCRYPTION`` setting is invalid. Nothing was read or written."""


class KeyringError(EncryptionError):
    """A keyring is missing, is invalid, or could not be loaded. Nothing was read or written.

    The attribute ``cause`` is a short code for the problem, such as ``"empty"`` or
    ``"unreachable"``. ``parse_keyring()`` lists the codes for invalid keyrings.
    """

    def __init__(self, reason: str, *, cause: str = "form", **where: Any) -> None:
        super().__init__(reason, **where)
        self.cause = cause


def provider_outage(error: BaseException) -> KeyringError | None:
    """Return the ``KeyringError`` behind this error if a key provider is unreachable, or None.

    The error may have been wrapped in another exception, or in an exception group.
    """
    seen: set[int] = set()
    left = [error]
    while left:
        each = left.pop()
        if isinstance(each, KeyringError) and each.cause == "unreachable":
            return each
        if id(each) not in seen:
            seen.add(id(each))
            if (cause := each.__cause__ or each.__context__) is not None:
                left.append(cause)
            if isinstance(each, BaseExceptionGroup):
                left.extend(each.exceptions)
    return None


class WrongKey(EncryptionError):
    """The key differs from the key that was first used with the same id. Nothing was written."""


class UnknownKey(EncryptionError):
    """The value was encrypted with a key that is not in the keyring. The value is not damaged."""


class KeyDisabled(EncryptionError):
    """The key that encrypted the value is disabled in the keyring. The value is not damaged."""


class KeyDestroyed(EncryptionError):
    """The key has been destroyed, so it can no longer encrypt or decrypt values."""


class DecryptionFailed(EncryptionError):
    """The value is damaged, or was encrypted for another field or message. Nothing was changed."""


class PlaintextFound(EncryptionError):
    """An encrypted column contains a plaintext value. Nothing was changed.

    To allow plaintext while you encrypt an existing column, list the column in
    ``OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"]``.
    """


class ValueWouldChange(EncryptionError, ValueError):
    """Encrypting an existing value with this field would change it. The value was not written."""


class StillInUse(EncryptionError):
    """The key cannot be destroyed because stored values still use it. Re-encrypt them first."""


class SearchRefused(EncryptionError):
    """A search would have to decrypt too many rows, or has too many matches. Nothing was returned.

    The attribute ``advice`` is a translated text for the person who searched. The message also
    says what a developer can do.
    """

    def __init__(self, reason: str, *, advice: str = "", **where: Any) -> None:
        super().__init__(reason, **where)
        self.advice = advice


class IndexIncomplete(SearchRefused):
    """A blind index could miss a row, so a lookup or a write was refused. Nothing was changed.

    Either ``outbox_reencrypt --index`` has yet to run, or this process has outdated code or keys.
    """


class InvalidSubject(EncryptionError, ValueError):
    """The id of the person who owns a value is missing or invalid. Nothing was written."""


class SubjectErased(EncryptionError):
    """Data was to be stored for an erased person, or an erased value was used. Nothing was written.

    If a handler or task raises this error, its message becomes a dead letter. To store data for a
    person who has come back, call ``begin_anew()`` first. If you catch the error, do so outside of a
    ``transaction.atomic()`` block around the write.
    """


class ErasureRefused(EncryptionError):
    """The erasure would also destroy another person's data, or would miss data. Nothing changed."""


def is_about_erased(error: BaseException) -> bool:
    """Return whether the error, or its direct cause, comes from an erased person or value."""
    for each in (error, error.__cause__):
        if isinstance(each, SubjectErased):
            return True
        # Python, json and pydantic refuse a handler's marker without calling it, and name its class.
        with suppress(Exception):
            if re.search(r"\bErasedValue\b", str(each)):
                return True
    return False


class JournalError(EncryptionError):
    """The erasure journal, which records erasures outside the database, is not accessible.

    It is also raised for an erased person's key that a restore has brought back.
    """
