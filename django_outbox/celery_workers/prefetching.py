"""Keep a busy worker from holding back the wake-ups that it has prefetched.

Celery's workers take messages before they have a free process. Such a message has left the queue, so an
idle worker would never hear of it. The busy worker therefore sends one replacement for it. That ends
when an idle worker gets one, or when the busy workers have reached their prefetch limits.
"""

from __future__ import annotations

from typing import Any, Final

from django_outbox.background.agenda import CHORES
from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.wakeups.jobs import WakeUp
from django_outbox.brokers.celery.wakeups.sender import wake_for_commit
from django_outbox.runtime.ticker import Ticker

#: The seconds between two looks. A worker is busy if it has started none of its messages in between.
_INTERVAL: Final = 0.5
#: A worker that holds more wake-ups than this has no useful prefetch limit, and replaces no more.
_MOST_HELD: Final = 200


def passing_on_prefetched() -> Ticker:
    """Return a context manager during which this worker replaces the messages that it cannot start."""
    waiting, replaced = set[str](), set[str]()

    def look() -> None:
        nonlocal waiting
        held = {each.id: each for each in compat.prefetched()}
        replaced.intersection_update(held)
        if waiting <= held.keys() and len(replaced) < _MOST_HELD:
            replaced.update([each for each in waiting - replaced if _replace(held[each])])
        waiting = set(held)

    return Ticker("outbox prefetching", look, _INTERVAL, timeout=1, lane=CHORES)


def _replace(request: Any) -> bool:
    wake_up = WakeUp.read(request.kwargs) if request.type == WAKE_UP_TASK else None
    if wake_up:
        wake_for_commit(wake_up.job, wake_up.hints)
    return wake_up is not None
