"""The hooks through which the registry reaches code that itself imports the registry.

apps.py sets them before any app is ready. Start-up imports this module, so it imports nothing of ours.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any


class Hooks:
    """What Celery and the database transport add to the consumers that a project has declared."""

    def __init__(self) -> None:
        #: Returns a ``Consumer`` for each Celery task that gets deliveries.
        self.task_consumers: Callable[[], list[Any]] = list
        #: Creates the ``Attempt`` that calls a consumer's ``on_give_up`` function.
        self.reaction_attempt: Callable[..., Any] | None = None
        #: Takes a handler's ``Database``, and returns the block that stores its Celery calls there.
        self.storing_calls: Callable[[Any], AbstractContextManager[object]] = nullcontext


hooks = Hooks()
