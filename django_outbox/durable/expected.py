"""Describe the call of a durable task that a test expects, for ``Outbox.assert_enqueued()``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django_outbox.durable.calls.storing import as_stored, call_in
from django_outbox.messages.routing import DURABLE_TASKS, fitting_topic
from django_outbox.models import OutboxMessage
from django_outbox.parts import has_keyring


class ExpectedDurableTask:
    """The ``ExpectedCall`` of a durable task."""

    def __init__(self, task: Any, given: Mapping[str, Any]) -> None:
        if given and task.serializer != "json":
            raise TypeError(
                f"Only JSON arguments can be compared, but {task.name} uses another format."
            )
        self.name: str = task.name
        self.arguments: dict[str, Any] = as_stored(given)
        self.options: dict[str, Any] = {}
        self.is_encrypted = has_keyring()

    def is_task_of(self, message: OutboxMessage) -> bool:
        return message.topic == fitting_topic(DURABLE_TASKS, self.name)

    def arguments_in(self, message: OutboxMessage) -> Any:
        return call_in(message).arguments()
