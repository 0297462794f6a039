"""The interface of a key management service (KMS), and what the built-in adapters share.

The adapters use the vendors' clients, because those implement each cloud's authentication.
"""

from __future__ import annotations

import os
import re
from abc import ABC, abstractmethod
from importlib.util import find_spec
from typing import Any, ClassVar, NamedTuple, Protocol, runtime_checkable

from django.utils.module_loading import import_string

from django_outbox.encryption.exceptions import KeyringError


class Wrapped(NamedTuple):
    """A key that a KMS has encrypted: the name of the KMS key that was used, and the ciphertext.

    ``KeyService.wrap()`` returns it, and both parts are stored in the keyring's entry.
    """

    #: The name to pass to ``unwrap()``. It must still identify the KMS key after a rotation.
    name: str
    ciphertext: bytes


@runtime_checkable
class KeyService(Protocol):
    """The interface of an adapter for a KMS.

    The constructor receives the options next to ``BACKEND`` in ``OUTBOX_ENCRYPTION["KMS"]`` as
    keyword arguments with lower-case names, and must not use the network. Both methods must time
    out after a few seconds. Any exception other than ``KeyringError`` counts as an outage, and its
    message is not shown.
    """

    def wrap(self, name: str, plaintext: bytes) -> Wrapped:
        """Encrypt a key of the keyring with a key that is kept in the KMS.

        :param name: The name of the KMS key.
        :param plaintext: At most 190 bytes.
        :returns: The name to pass to ``unwrap()``, and the ciphertext.
        """
        ...

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a key of the keyring that ``wrap()`` has encrypted.

        :param name: The name of the KMS key, as ``wrap()`` returned it.
        :param ciphertext: The ciphertext that ``wrap()`` returned.
        :returns: The original bytes.
        """
        ...


class VendorService(ABC):
    """The base class of the KMS adapters that use a vendor's client library, such as boto3.

    :param client: A ready client, or a function or the dotted path of a function that returns one.
        A function is called for each request, so it can log in again.
    :param timeout: The seconds to wait for a connection, and then for an answer.
    :param options: Further keyword arguments for the vendor's client.
    """

    #: The vendor's module, and the extra of this package that installs it.
    module: ClassVar[str]
    extra: ClassVar[str]
    #: The names on PyPI of what the extra installs.
    _packages: ClassVar[str] = ""
    #: The valid names of KMS keys, and an example. Names come from the keyring and become part of a
    #: URL, so they must not be able to lead to another address.
    names: ClassVar[re.Pattern[str]]
    example: ClassVar[str]

    def __init__(self, *, client: Any = None, timeout: float = 3.0, **options: Any) -> None:
        if not _is_installed(self.module):
            advice = f"Run: pip install {self._packages}" if self._packages else "Install it."
            raise ImportError(f"{type(self).__name__} needs {self.module}. {advice}")
        if type(timeout) not in (int, float) or not timeout > 0:
            raise TypeError("TIMEOUT must be a positive number of seconds")
        if client is not None and options:
            raise TypeError(f"{', '.join(options).upper()} cannot be combined with CLIENT")
        self.timeout = timeout
        self.options = options
        self._given = client
        self._clients: dict[int, Any] = {}

    @abstractmethod
    def connect(self) -> Any:
        """Import the vendor's library and return a new client."""

    def client(self) -> Any:
        """Return the client from the ``client`` option, or else one created once per process."""
        if self._given is not None:
            given = import_string(self._given) if isinstance(self._given, str) else self._given
            return given() if callable(given) else given
        pid = os.getpid()
        if pid not in self._clients:
            try:
                self._clients[pid] = self.connect()
            except TypeError as error:
                # The text of a TypeError names arguments, not their values.
                raise KeyringError(
                    f'needs {type(self).__name__}, whose options in OUTBOX_ENCRYPTION["KMS"] are'
                    f" wrong: {error}."
                ) from None
        return self._clients[pid]

    def checked(self, name: str) -> str:
        """Return the name of a KMS key, or raise ``KeyringError`` if it is invalid."""
        if not self.names.fullmatch(name):
            raise KeyringError(
                f"names a KMS key that is not valid for {type(self).__name__}. A valid name looks"
                f" like {self.example}."
            )
        return name


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # The parent package is missing.
        return False
