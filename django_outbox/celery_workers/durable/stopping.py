"""Watch the calls that have been running in this process for a while, in one thread for all of them.

The thread interrupts those that an operator has stopped. It also renews a lease that the keeper has not
renewed, so that a pool process which has lost its main process does not run beside a successor.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic, sleep
from typing import Any, Final, NamedTuple

from django.db import connections
from django.db.models import Q

from django_outbox.celery_workers.durable.claiming import Offer
from django_outbox.conf import outbox_settings
from django_outbox.context import start_detached
from django_outbox.databases.bookkeeping import bookkeeping
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.event_loops import hiding_event_loop, uses_greenlets
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import HandlerInterrupted, HandlerStopped
from django_outbox.models import Delivery
from django_outbox.observers import untraced
from django_outbox.runtime.limits import running_in

#: The seconds between two looks. Quicker calls cause no query.
_INTERVAL: Final = 1.0
#: The seconds without a call after which the thread ends.
_IDLE: Final = 10.0


class _Running(NamedTuple):
    thread: int
    greenlet: Any
    began: float


class _Watcher:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        self.calls: dict[Offer, _Running] = {}
        self._lock, self._has_thread, self._used_at = threading.Lock(), False, 0.0

    def add(self, offer: Offer) -> None:
        greenlet = sys.modules["gevent"].getcurrent() if uses_greenlets() else None
        with self._lock:
            self._used_at = monotonic()
            self.calls[offer] = _Running(threading.get_ident(), greenlet, self._used_at)
            if not self._has_thread:
                start_detached(threading.Thread(target=self._run, name="outbox calls", daemon=True))
                self._has_thread = True

    def _run(self) -> None:
        while True:
            sleep(_INTERVAL)
            slow = defaultdict[OutboxTable, list[Offer]](list)
            with self._lock:
                if not self.calls and monotonic() > self._used_at + _IDLE:
                    self._has_thread = False
                    return
            for offer, running in self.calls.copy().items():
                if monotonic() > running.began + _INTERVAL / 2:
                    slow[offer.outbox].append(offer)
            for outbox, offers in slow.items():
                with (
                    suppress(Exception),
                    untraced(),
                    hiding_event_loop(),
                ):  # The keeper reports an outage.
                    try:
                        with bookkeeping(outbox.database, is_urgent=True), outbox.served():
                            self._look(outbox.database, offers)
                    finally:
                        connections.close_all()

    def _look(self, alias: str, offers: list[Offer]) -> None:
        lease, by_token = outbox_settings().lease, {each.token: each for each in offers}
        rows = Delivery.objects.using(alias).filter(message_id__in=[it.message_id for it in offers])
        is_ending = Q(lease_expires_at__lt=DatabaseNow() + lease / 2)
        urgent = rows.filter(is_ending | Q(stop_requested_at__isnull=False))
        found = list(urgent.values_list("lease_token", "stop_requested_at"))
        for token, asked_at in found:
            if asked_at and token in by_token:
                self._stop(by_token[token])
        if found:
            store_for(alias).renew(rows.filter(is_ending), list(by_token), lease)

    def _stop(self, offer: Offer) -> None:
        running = self.calls.get(offer)
        call = running_in(running.thread) if running else None
        if running and call and call.messages[0].id == offer.message_id:
            if running.greenlet:
                call.on_interrupt = partial(
                    sys.modules["gevent"].kill, running.greenlet, HandlerInterrupted
                )
            call.time_out("because an operator stopped it", HandlerStopped())


@contextmanager
def watched(offer: Offer) -> Iterator[None]:
    """Watch the call that this thread runs in the block."""
    try:
        _watcher.add(offer)
        yield
    finally:
        _watcher.calls.pop(offer, None)


_watcher: Final = _Watcher()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_watcher.forget)
