"""Read the backlog of each destination: deliveries from the database, and queues from the brokers."""

from __future__ import annotations

import atexit
import os
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from django.core.signals import setting_changed

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox, OutboxError
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name
from django_outbox.messages.routing import CELERY_TASKS
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import PUBLISHER, QUEUE, FlowRow
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import TASK, WAITING, Cohort, Tallies
from django_outbox.publishers.broker import Broker, BrokerUnavailable, QueueDepth, QueueMonitor
from django_outbox.publishers.registry import all_brokers, own_transports
from django_outbox.transports import HasQueues, Measurable, Requeueable
from django_outbox.transports.dead_letters import dead_letter_queue_of

# Deliveries.


def delivery_rows(stats: Stats) -> list[FlowRow]:
    """Sum up the tallies of each stored consumer and publisher as one ``FlowRow``."""
    relays = len(stats.relays_alive)
    return [delivery_row(each, relays) for each in stats.tallies.values() if each.kind != TASK]


def delivery_row(tallies: Tallies, relays: int = 0) -> FlowRow:
    """Sum up the tallies of a consumer, a task, or a publisher that ``relays`` relays serve."""
    is_publisher, is_capped = tallies.kind == PUBLISHER, "due" in tallies.capped

    def is_backlog(each: Cohort) -> bool:
        states = (MessageState.READY, MessageState.BLOCKED, MessageState.PAUSED)
        return each.state in states and not tallies.is_retrying(each)

    unknown = tallies.tally(
        lambda each: each.is_unknown and each.state in WAITING and not is_publisher,
        is_estimate=is_capped,
    )
    return FlowRow(
        kind=tallies.kind,
        name=tallies.name,
        transport="database",
        backlog=tallies.tally(
            is_backlog, is_estimate=is_capped or "blocked" in tallies.capped
        ).count,
        oldest=tallies["due"].oldest or timedelta(0),
        retrying=tallies.tally(tallies.is_retrying, is_estimate=is_capped).count,
        unknown_to_workers=unknown.count if unknown.count.number else None,
        dead=tallies["dead"].count,
        dead_cause=tallies.cause_of(MessageState.DEAD),
        attached=relays if is_publisher else None,
    )


# Brokers. Each process keeps one connection to each broker that has queues.

#: Seconds to wait for the brokers to report their queue lengths. It is short because the dashboard
#: and Prometheus scrapes wait for the answer.
BROKER_TIMEOUT: Final = 2.0


@dataclass(slots=True)
class BrokerReadings:
    """The message and consumer counts that the brokers reported for this service's queues."""

    rows: list[FlowRow] = field(default_factory=list)
    dead_letters: dict[str, int | None] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    """Maps each broker that was asked to the problem, or to "" if it answered."""


def read_brokers(reported: Mapping[str, set[str]] | None = None) -> BrokerReadings:
    """Ask all brokers for the length of their queues, in parallel.

    The counts of a broker that does not answer in time are None.

    ``reported`` maps each transport to the queues that consumer processes say they read. These are
    included even if the settings do not list them.
    """
    readings = BrokerReadings()
    watched = list(_watched(reported or {}))
    answers = [each.ask() for each in watched]
    wait(answers, BROKER_TIMEOUT)
    names = Counter[str]()
    for each, answer in zip(watched, answers, strict=True):
        depths, readings.problems[each.name] = _depths(each.monitor, answer)
        for depth in depths:
            # As in outbox_dead_letters, a name that an earlier broker has gets the alias as a prefix.
            dead = depth.dead_letter_queue
            dead = f"{each.name}:{dead}" if dead in readings.dead_letters else dead
            if dead:
                readings.dead_letters[dead] = depth.dead
            if depth.name:
                name = f"{each.name}:{depth.name}" if names[depth.name] else depth.name
                names[depth.name] += 1
                readings.rows.append(_queue_row(name, each.monitor.transport, depth, dead))
    return readings


def _queue_row(name: str, transport: str, depth: QueueDepth, dead_letter_queue: str) -> FlowRow:
    def count(number: int | None) -> Count | None:
        return None if number is None else Count(number)

    return FlowRow(
        kind=QUEUE,
        name=name,
        transport=transport,
        backlog=count(depth.backlog),
        retrying=count(depth.retrying),
        dead=count(depth.dead),
        dead_letter_queue=dead_letter_queue,
        attached=depth.attached,
        unknown=depth.problem,
        is_missing=depth.is_missing,
        stranded=depth.unacknowledged,
    )


def _depths(
    monitor: QueueMonitor, answer: Future[Sequence[QueueDepth]]
) -> tuple[Sequence[QueueDepth], str]:
    if not answer.done():
        return monitor.queues, f"no answer within {BROKER_TIMEOUT:g} s"
    error = answer.exception()
    if error is None:
        return answer.result(), ""
    return monitor.queues, str(error) if isinstance(error, OutboxError) else class_name(error)


class _Watched:
    """Reads a broker's queue lengths in a background thread, so that callers can limit their wait."""

    def __init__(self, name: str, monitor: QueueMonitor) -> None:
        self.name, self.monitor = name, monitor
        self._answer: Future[Sequence[QueueDepth]] | None = None
        self._lock = threading.Lock()

    def ask(self) -> Future[Sequence[QueueDepth]]:
        """Return a future for the queue lengths. A new read starts only if none is in progress."""
        with self._lock:
            if self._answer is None or self._answer.done():
                self._answer = Future()
                track = Track("monitor", self, is_urgent=True)  # Another job may be waiting for it.
                agenda.plan(partial(self._read, self._answer), track=track)
            return self._answer

    def close(self) -> None:
        """Close the connection to the broker as soon as the current read has finished."""
        if self._answer is not None:
            self._answer.add_done_callback(lambda _: self.monitor.close())

    def _read(self, answer: Future[Sequence[QueueDepth]]) -> None:
        try:
            answer.set_result(self.monitor.read())
        except BaseException as error:  # Without a result, the broker would never be asked again.
            answer.set_exception(error)


_lock = threading.Lock()
#: The objects that read queue lengths, by process id and broker name. A forked process must not use
#: its parent's connections.
_monitors: dict[tuple[int, str], _Watched] = {}


def _watched(reported: Mapping[str, set[str]]) -> Iterator[_Watched]:
    try:
        brokers = [each for each in all_brokers() if each.is_configured]
        known = {queue.name for each in brokers for queue in each.queues()}
        unlisted = {transport: names - known for transport, names in reported.items()}
        # A heartbeat does not say which broker a queue is on, so the first one of its transport is asked.
        monitors = {
            _name_of(each): _monitor_of(each, sorted(unlisted.pop(each.transport, ())))
            for each in brokers
        }
        monitors |= {alias: OwnMonitor(alias, each) for alias, each in own_transports().items()}
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        known, monitors = set(), {}
    of_workers = reported.get("celery", set())
    publishers = outbox_settings().publishers
    has_app = any({"APP", "TASKS"} <= each.options.keys() for each in publishers.values())
    if CELERY_TASKS in publishers or ((of_workers or has_app) and find_spec("celery")):
        from django_outbox.brokers.celery.monitor import celery_monitor

        monitors[CELERY_TASKS] = celery_monitor(of_workers, known)
    for name, monitor in monitors.items():
        if monitor is not None and monitor.queues:
            yield _kept(name, monitor)


def _name_of(broker: Broker) -> str:
    """Return the name under which the statistics list this broker.

    It is the alias of its publisher. The broker of ``OUTBOX["TOPOLOGY"]`` is called ``TOPOLOGY`` if
    that setting has its own URL, and ``default`` otherwise.
    """
    from django_outbox.brokers.rabbitmq.topology import topology_setting  # It imports pika.

    topology = topology_setting()
    has_url = isinstance(topology, Mapping) and "URL" in topology
    return broker.alias or ("TOPOLOGY" if has_url else "default")


def broker_name(key: str) -> str:
    """Return what to call the broker with this key in the statistics, or "" if the key is a publisher."""
    if key in outbox_settings().publishers:
        return ""
    return {"TOPOLOGY": "RabbitMQ", CELERY_TASKS: "Celery"}.get(key, "")


def _monitor_of(broker: Broker, unlisted: Sequence[str]) -> QueueMonitor | None:
    try:
        return broker.monitor(unlisted)
    except ImportError:
        return _WithoutClient(
            [QueueDepth(each.name, each.dead_letter_queue) for each in broker.queues()],
            broker.transport,
        )


@dataclass(slots=True)
class _WithoutClient:
    """A stand-in ``QueueMonitor`` for a broker whose client library is not installed.

    Reading from it always raises ``BrokerUnavailable``.
    """

    queues: list[QueueDepth]
    transport: str

    def read(self) -> Sequence[QueueDepth]:
        raise BrokerUnavailable("its client library is not installed on this host")

    def close(self) -> None:
        pass


class OwnMonitor:
    """A ``QueueMonitor`` for a publisher that names its queues."""

    def __init__(self, alias: str, publisher: HasQueues) -> None:
        self.transport: str = getattr(publisher, "transport", alias)
        self._publisher = publisher
        has_dead = isinstance(publisher, Requeueable)
        self.queues = [
            QueueDepth(name, dead_letter_queue_of(name) if has_dead else "")
            for name in publisher.queue_names
        ]

    def read(self) -> Sequence[QueueDepth]:
        """Return each queue's backlog. Its dead letters are added later, from the table."""
        publisher = self._publisher
        return [
            replace(
                each,
                backlog=publisher.backlog(each.name) if isinstance(publisher, Measurable) else None,
                dead=0 if each.dead_letter_queue else None,
            )
            for each in self.queues
        ]

    def close(self) -> None:
        """Do nothing, because the publisher is shared, and is closed with the others."""


def _kept(name: str, new: QueueMonitor) -> _Watched:
    """Return this process's cached monitor for the named broker, so that its connection is reused.

    If there is none, or if the list of queues has changed, ``new`` is cached and used instead.
    """
    key = os.getpid(), name
    with _lock:
        known = _monitors.get(key)
        if known is None or known.monitor.queues != new.queues:
            if known is not None:
                known.close()
            known = _monitors[key] = _Watched(name, new)
        return known


@atexit.register
def close_monitors() -> None:
    """Close this process's connections for reading queue lengths. They are reopened when next
    needed.
    """
    with _lock:
        for key in [key for key in _monitors if key[0] == os.getpid()]:
            _monitors.pop(key).close()


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "OUTBOX":
        close_monitors()


setting_changed.connect(_reset, dispatch_uid="django_outbox.operations.monitoring.backlog")
