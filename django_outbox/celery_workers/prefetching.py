"""Keep a busy worker from holding back the wake-ups that it has prefetched.

Celery's workers take messages before they have a free process. Such a message has left the queue, so an
idle worker would never hear of it. The busy worker therefore sends one replacement for it. That ends
at an idle worker, at the prefetch limits, or at a worker that has started a copy of the same wake-up.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import Final

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.wakeups.jobs import WakeUp
from django_outbox.brokers.celery.wakeups.sender import wake_for_commit
from django_outbox.foundation.background.agenda import CHORES
from django_outbox.runtime.ticker import Ticker

#: The seconds between two inspections. A worker is busy if it has started none of its messages in between.
_INTERVAL: Final = 0.5
#: A worker that holds more wake-ups than this has no useful prefetch limit, and replaces no more.
_MOST_HELD: Final = 200


def passing_on_prefetched() -> Ticker:
    """Return a context manager during which this worker replaces the messages that it cannot start."""
    # The prefetched messages at the previous inspection, by id. Those of other tasks are None.
    waiting: dict[str, WakeUp | None] = {}
    replaced: set[str] = set()
    started = deque[object](maxlen=_MOST_HELD)

    def inspect() -> None:
        nonlocal waiting
        held = _prefetched()
        replaced.intersection_update(held)
        gone = [waiting[key] for key in waiting.keys() - held.keys()]
        started.extend((wake_up.job, wake_up.sent_at) for wake_up in gone if wake_up)
        if not gone and len(replaced) < _MOST_HELD:
            for key in waiting.keys() - replaced:
                wake_up = held[key]
                if wake_up and (wake_up.job, wake_up.sent_at) not in started:
                    wake_for_commit(wake_up.job, replace(wake_up.hints, as_of=wake_up.sent_at))
                    replaced.add(key)
        waiting = held

    return Ticker("outbox prefetching", inspect, _INTERVAL, timeout=1, track=CHORES)


def _prefetched() -> dict[str, WakeUp | None]:
    held: dict[str, WakeUp | None] = {}
    for request in compat.prefetched():
        if request.type == WAKE_UP_TASK:
            held[request.id] = WakeUp.read(request.kwargs)
        else:
            held[request.id] = None
    return held
