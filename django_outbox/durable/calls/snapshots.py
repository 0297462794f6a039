"""Do at once what sending a call would have done, although the call waits for the commit in memory.

After the commit, an error would lose the call. Before it, the caller can still roll back.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

from kombu import Connection, serialization


def snapshot(app: Any, message: Any, options: Mapping[str, Any]) -> Any:
    """Return a copy of Celery's task message that the caller cannot change any more.

    :raises EncodeError: The arguments cannot be serialized.
    """
    __traceback_hide__ = True
    serialization.dumps(message.body, options.get("serializer") or app.conf.task_serializer)
    with suppress(Exception):  # A serializer of the project may accept what cannot be copied.
        return deepcopy(message)
    return message


def require_broker(connection: Any) -> None:
    """Raise kombu's ``OperationalError`` if the broker is down. A pooled connection may not know that yet."""
    __traceback_hide__ = True
    with copy_of(connection) as fresh:
        fresh.ensure_connection(max_retries=max(1, len(fresh.alt)), interval_start=0)


def copy_of(connection: Any) -> Any:
    """Return a new connection to the same broker. ``clone()`` fails for a connection from a pool."""
    return Connection(**connection.info())
