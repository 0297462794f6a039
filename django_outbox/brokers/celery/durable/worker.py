"""What only the main process of a worker knows, and how it reaches the process that runs a stored call.

The main process adds a header to each wake-up that it receives for durable tasks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from celery.worker.request import Request

from django_outbox.brokers.celery.durable import compat
from django_outbox.messages.routing import DURABLE_CONSUMER

_HEADER: Final = "outbox-worker"
#: The ids of the calls that were last revoked at this worker. Some of them may not be stored yet, such
#: as the later steps of a chain.
recently_revoked: Final = deque[str](maxlen=1000)
#: A limit in seconds that no task reaches.
_NEVER: Final = 10**8


@dataclass(frozen=True, slots=True)
class WorkerState:
    """The options and the state of a worker. Outside a worker, as in ``drain()``, it has the defaults."""

    hostname: str = ""
    pool: str = ""
    time_limit: float | None = None
    soft_time_limit: float | None = None
    sends_events: bool = False
    revoked: Collection[str] = ()
    revoked_stamps: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, app: Any) -> WorkerState:
        """Return the state that came with the wake-up which this thread is answering."""
        request = getattr(app.current_worker_task, "request", None)
        found = request and request.get(_HEADER)
        return found if isinstance(found, cls) else cls()


class WakeUpRequest(Request):
    """A wake-up in the worker's main process.

    One for durable tasks gets the worker's state, and loses its time limits, because each call has its own.
    """

    consumer: ClassVar[Any] = None
    """The part of the worker that receives messages."""
    _pool = ""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.kwargs.get("name") == DURABLE_CONSUMER:
            consumer, worker = self.consumer, self.consumer.controller
            self._pool = compat.pool_name(worker)
            self.request_dict[_HEADER] = WorkerState(
                consumer.hostname,
                self._pool,
                worker.time_limit,
                worker.soft_time_limit,
                compat.sends_task_events(consumer),
                recently_revoked,  # It is not copied, because the wake-up may wait for a process.
                compat.revoked_stamps(),
            )
            if self._pool != "prefork":  # That pool would keep each timer until its time has come.
                self.time_limits = (_NEVER, _NEVER)

    def on_accepted(self, pid: Any, time_accepted: Any) -> None:
        """Note that a process has started the wake-up."""
        super().on_accepted(pid, time_accepted)
        if self._pool == "prefork":
            compat.lift_time_limits(self)
