"""Read-only decryptors for values that another library wrote, for a field's ``previously`` option."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import pbkdf2_hmac
from typing import Any, Protocol, runtime_checkable

from cryptography.fernet import Fernet, InvalidToken, MultiFernet
from django.conf import settings
from django.db import models
from django.utils.encoding import force_bytes

from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    EncryptionSettingsError,
)

__all__ = ["Decryptor", "EncryptedModelFields", "FernetEncryptedFields"]


@runtime_checkable
class Decryptor(Protocol):
    """The interface for decrypting values that another encryption library wrote.

    Pass instances in an encrypted field's ``previously`` list.

    Make sure that a wrong key gives None and not garbage, because ``outbox_reencrypt`` permanently
    stores whatever you return. If the column is also in ``ALLOW_PLAINTEXT``, None means that the
    value is plaintext, so raise an exception for a damaged one.
    """

    def decrypt(self, stored: str, field: models.Field[Any, Any]) -> str | None:
        """Return the plaintext of a stored value.

        :param stored: The text in the column. It is never NULL, and never in this package's format.
        :param field: The encrypted model field.
        :returns: The value as an unencrypted text column would hold it, such as ``"1984-02-29"``
            for a date or the JSON text for a JSON field. None if this decryptor cannot decrypt the
            value, in which case the next one is tried.
        """
        ...


class FernetDecryptor(ABC):
    """The base class of the decryptors for libraries that store Fernet tokens."""

    @abstractmethod
    def fernet(self) -> MultiFernet:
        """Return a ``MultiFernet`` with the other library's keys.

        Raise ``EncryptionSettingsError`` if the settings that hold them are missing or invalid.
        """

    def decrypt(self, stored: str, field: models.Field[Any, Any]) -> str | None:
        """Decrypt a Fernet token, or return None if none of the library's keys can decrypt it."""
        __traceback_hide__ = True
        fernet = self.fernet()
        try:
            return fernet.decrypt(stored).decode()
        except InvalidToken, ValueError:
            return None


class EncryptedModelFields(FernetDecryptor):
    """Decrypt the values of django-encrypted-model-fields.

    On MySQL and SQLite, that library stored datetimes in UTC, but read them as if they were in
    ``TIME_ZONE``. This decryptor reads them as UTC, which is the time that was saved.

    :param keys: One Fernet key or a list of them. The default is ``settings.FIELD_ENCRYPTION_KEY``.
    """

    def __init__(self, keys: str | bytes | Sequence[str | bytes] | None = None) -> None:
        self._keys = keys

    def fernet(self) -> MultiFernet:
        """Return a ``MultiFernet`` with the given keys, or else with ``FIELD_ENCRYPTION_KEY``."""
        __traceback_hide__ = True
        keys = _secrets(self, self._keys, "FIELD_ENCRYPTION_KEY")
        try:
            return MultiFernet(map(Fernet, keys))
        except ValueError:
            raise EncryptionSettingsError(
                f"{type(self).__name__} needs Fernet keys, which are 32 bytes in base64. Check"
                " FIELD_ENCRYPTION_KEY."
            ) from None


class FernetEncryptedFields(FernetDecryptor):
    """Decrypt the values of django-fernet-encrypted-fields.

    That library stored ``""``, ``0`` and ``False`` as NULL, and every value inside a JSON document
    as a string, so that is what you read. There is no encrypted float field, so use
    ``EncryptedDecimalField`` or ``EncryptedTextField``.

    A number with more than ``decimal_places`` places is never rounded: ``outbox_reencrypt`` lists
    its row, and ``save()`` raises ``ValueWouldChange``.

    :param secret_keys: One secret or a list of them. The default is ``settings.SECRET_KEY`` and
        ``settings.SECRET_KEY_FALLBACKS``.
    :param salt_keys: One salt or a list of them. The default is ``settings.SALT_KEY``.
    """

    def __init__(
        self,
        secret_keys: str | Sequence[str] | None = None,
        salt_keys: str | Sequence[str] | None = None,
    ) -> None:
        self._secret_keys = secret_keys
        self._salt_keys = salt_keys

    def fernet(self) -> MultiFernet:
        """Return a ``MultiFernet`` with a key derived from each combination of secret and salt."""
        __traceback_hide__ = True
        secrets = _secrets(self, self._secret_keys, "SECRET_KEY")
        if self._secret_keys is None:
            secrets += tuple(map(force_bytes, settings.SECRET_KEY_FALLBACKS))
        return _derived(secrets, _secrets(self, self._salt_keys, "SALT_KEY"))

    def decrypt(self, stored: str, field: models.Field[Any, Any]) -> str | None:
        """Decrypt a value of django-fernet-encrypted-fields, or return None if no key fits.

        In a JSON field, that library encrypts each value separately, so all of them come back as
        strings.
        """
        __traceback_hide__ = True
        if not isinstance(field, models.JSONField):
            return super().decrypt(stored, field)
        fernet = self.fernet()
        try:
            return json.dumps(_decrypted_leaves(json.loads(stored), fernet))
        except InvalidToken, ValueError, TypeError:
            return None


def _decrypted_leaves(value: Any, fernet: MultiFernet) -> Any:
    __traceback_hide__ = True
    if isinstance(value, dict):
        return {name: _decrypted_leaves(each, fernet) for name, each in value.items()}
    if isinstance(value, list):
        return [_decrypted_leaves(each, fernet) for each in value]
    return None if value is None else fernet.decrypt(value).decode()


@lru_cache(maxsize=16)
def _derived(secrets: tuple[bytes, ...], salts: tuple[bytes, ...]) -> MultiFernet:
    __traceback_hide__ = True
    keys = (pbkdf2_hmac("sha256", secret, salt, 100_000) for secret in secrets for salt in salts)
    return MultiFernet(map(Fernet, map(urlsafe_b64encode, keys)))


def _secrets(decryptor: object, given: Any, setting: str) -> tuple[bytes, ...]:
    """Return the given secret or list of secrets, or else those in the setting."""
    __traceback_hide__ = True
    found = getattr(settings, setting, None) if given is None else given
    if not found:
        raise EncryptionSettingsError(
            f"{type(decryptor).__name__} needs the setting {setting}. Keep the value that the old"
            " library used until outbox_reencrypt has finished."
        )
    return tuple(map(force_bytes, found if isinstance(found, list | tuple) else [found]))


def checked_decryptors(previously: object) -> tuple[Decryptor, ...]:
    """Return a field's ``previously`` argument as a tuple, or raise ``TypeError`` if it is invalid."""
    if not isinstance(previously, list | tuple) or any(
        isinstance(each, type) or not isinstance(each, Decryptor) for each in previously
    ):
        raise TypeError(
            "previously must be a list of objects with a decrypt() method, such as"
            " previously=[FernetEncryptedFields()]."
        )
    return tuple(previously)


def decrypt_with(
    decryptors: Iterable[Decryptor], stored: str, field: models.Field[Any, Any]
) -> str | None:
    """Return the plaintext from the first decryptor that can decrypt the value, or None.

    An unexpected exception becomes ``DecryptionFailed`` without its message, which may quote the
    value or a key.
    """
    __traceback_hide__ = True
    for each in decryptors:
        try:
            text: object = each.decrypt(stored, field)
        except EncryptionError:
            raise
        except Exception as error:
            problem = f"raised {type(error).__name__}"
        else:
            if text is None:
                continue
            if isinstance(text, str):
                return text
            problem = f"returned {type(text).__name__} instead of str or None"
        raise DecryptionFailed(f"{type(each).__name__}.decrypt() {problem}.")
    return None
