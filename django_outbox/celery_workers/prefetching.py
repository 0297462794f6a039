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

#: The seconds between two looks. A worker is busy if it has started none of its messages in between.
_INTERVAL: Final = 0.5
#: A worker that holds more wake-ups than this has no useful prefetch limit, and replaces no more.
_MOST_HELD: Final = 200


def passing_on_prefetched() -> Ticker:
    """Return a context manager during which this worker replaces the messages that it cannot start."""
    waiting, replaced = dict[str, WakeUp | None](), set[str]()
    started = deque[object](maxlen=_MOST_HELD)

    def look() -> None:
        nonlocal waiting
        held = {
            each.id: WakeUp.read(each.kwargs) if each.type == WAKE_UP_TASK else None
            for each in compat.prefetched()
        }
        replaced.intersection_update(held)
        gone = [waiting[key] for key in waiting.keys() - held.keys()]
        started.extend((it.job, it.sent_at) for it in gone if it)
        if not gone and len(replaced) < _MOST_HELD:
            for key in waiting.keys() - replaced:
                if (it := held[key]) and (it.job, it.sent_at) not in started:
                    wake_for_commit(it.job, replace(it.hints, as_of=it.sent_at))
                    replaced.add(key)
        waiting = held

    return Ticker("outbox prefetching", look, _INTERVAL, timeout=1, track=CHORES)
