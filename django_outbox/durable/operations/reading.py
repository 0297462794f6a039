"""Read a stored call for an operator, who must not be stopped by a call that is unreadable."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.messages import Message

if TYPE_CHECKING:
    from django_outbox.durable.calls.storing import StoredCall


def read_call[T](message: Message, read: Callable[[StoredCall], T], default: T) -> T:
    """Apply ``read`` to the message's Celery call. Return ``default`` if the call is unreadable."""
    __traceback_hide__ = True
    # A relay or a worker reports such a call.
    with suppress(EncryptionError, ImportError, LookupError, TypeError, ValueError):
        from django_outbox.durable.calls.storing import stored_call

        return read(stored_call(message))
    return default
