"""Fix the arguments of a call that waits for the commit in memory, as sending it would have."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

from kombu import serialization


def snapshot(app: Any, message: Any, options: Mapping[str, Any]) -> Any:
    """Return a copy of Celery's task message that the caller cannot change any more.

    :raises EncodeError: The arguments cannot be serialized. After the commit, that would lose the call.
    """
    __traceback_hide__ = True
    serialization.dumps(message.body, options.get("serializer") or app.conf.task_serializer)
    with suppress(Exception):  # A serializer of the project may accept what cannot be copied.
        return deepcopy(message)
    return message
