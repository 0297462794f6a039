"""The publisher of stored Celery calls in a project without ``OutboxCelery``."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from django_outbox.messages import Message
from django_outbox.publishers.base import Publisher, Receipt


class StandbyPublisher:
    """Loads ``CallPublisher`` and uses the broker only once there is a call, which may never happen."""

    supports_concurrent_publish: ClassVar[bool] = True
    is_standby: ClassVar[bool] = True

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        self._alias = alias
        self._options = options
        self._lock = threading.Lock()
        self._publisher: Publisher | None = None

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send the stored calls, and return their receipts."""
        from django_outbox.durable.calls.publisher import CallPublisher

        with self._lock:
            if self._publisher is None:
                self._publisher = CallPublisher(self._alias, self._options)
        return self._publisher.publish(messages)

    def probe(self) -> str:
        """Return the broker's problem, or an empty string if it is up or was never needed."""
        return "" if self._publisher is None else self._publisher.probe()

    def close(self) -> None:
        """Close the connections. The publisher can still be used afterwards."""
        if self._publisher is not None:
            self._publisher.close()
