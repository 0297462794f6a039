"""The Prometheus metrics. Some are counted by this process, and others are read from the database."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import groupby
from time import monotonic, perf_counter
from typing import Any, Final

from django.dispatch import Signal
from prometheus_client import (
    REGISTRY,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    start_http_server,
)
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.registry import Collector

from django_outbox import signals
from django_outbox.conf import outbox_settings
from django_outbox.consumers.history.recorder import task_in
from django_outbox.consumers.policy import Failed, Failure, Processed
from django_outbox.consumers.registry import Consumer
from django_outbox.contrib.prometheus.gauges import described, gauges
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.outboxes import listed_aliases, serving_if_listed
from django_outbox.event_types.registry import latest_version
from django_outbox.exceptions import PostponeMessage, UnknownTask
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage
from django_outbox.observers import (
    Consuming,
    Observer,
    Publishing,
    add_observer,
    remove_observer,
)
from django_outbox.operations.monitoring import extensions
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.runtime.visiting import read_each

logger = get_logger("django_outbox.contrib.prometheus.metrics")

# Topic labels. Every label value creates a permanent time series, so there must be few of them.

#: The label of a topic that has neither an event type nor a route.
OTHER: Final = "other"
#: The maximum number of task names that a process uses as labels. Further tasks get ``OTHER``.
_MAX_TASKS: Final = 1000


def topic_label(topic: str) -> str:
    """Return the metric label for a topic.

    The label is the topic itself if an event type is registered for it, or else the pattern of its
    route, or ``"other"`` if it has no route. This limits the number of labels even if topics are
    generated at run time.
    """
    if latest_version(topic) is not None:
        return topic
    route = outbox_settings().routes.route_for(topic)
    return OTHER if route is None else route.pattern


# Counters and histograms for the work of this process. Signals and an observer update them.
#
# If several processes share one port, ``PROMETHEUS_MULTIPROC_DIR`` sums them like any other metric.

#: The histogram buckets for the duration of a call, in seconds. They range from a typical
#: confirmation to a timeout, which takes 20 seconds.
_CALL_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 20, 30)
#: The histogram buckets for a message's delay, in seconds. They range from an immediate wake-up to
#: an outage of twelve hours.
_DELAY_BUCKETS = (0.01, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 14400, 43200)
#: The histogram buckets for the running time of a handler, in seconds.
_RUNNING_BUCKETS: Final = (*_CALL_BUCKETS, 60, 120, 300, 600, 1800, 3600, 14400)


class ProcessMetrics:
    """The metrics that count the work of this process, registered in one registry."""

    def __init__(self, registry: CollectorRegistry) -> None:
        named: Any = {"namespace": "django_outbox", "registry": registry}

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(name, text, labels, **named)

        def histogram(name: str, text: str, label: str, buckets: Sequence[float]) -> Histogram:
            return Histogram(name, text, [label], buckets=buckets, **named)

        self._registry = registry
        self.enqueued = counter(
            "enqueued",
            "Messages enqueued, including those whose transaction was rolled back.",
            "topic",
        )
        self.published = counter(
            "published", "Messages confirmed by a broker and settled.", "topic"
        )
        self.retried = counter(
            "retried", "Failed attempts after which the message is tried again.", "topic", "cause"
        )
        self.dead = counter("dead", "Messages that the relay marked as dead.", "topic", "cause")
        receipts = "Messages sent to a broker, by outcome."
        self.receipts = counter("receipts", receipts, "publisher", "outcome")
        self.leases_lost = counter("leases_lost", "Messages settled after their lease was lost.")
        self.pruned = counter("pruned", "Rows deleted after their retention.", "kind")
        consumed = "Messages received by consumers, by outcome."
        self.consumed = counter("consumed", consumed, "consumer", "outcome")
        bypassed = "Celery task calls that were sent to the broker without the outbox."
        self.tasks_bypassed = counter("tasks_bypassed", bypassed, "task", "reason")
        received = "Requests to the views for incoming webhooks, by outcome."
        self.webhooks_received = counter("webhooks_received", received, "sender", "outcome")
        sent = "Requests to webhook endpoints, by outcome."
        self.webhook_attempts = counter("webhook_attempts", sent, "topic", "outcome")
        answering = "Seconds that a request to a webhook endpoint takes."
        self.webhook_seconds = histogram("webhook_seconds", answering, "outcome", _CALL_BUCKETS)
        publishing = "Seconds from calling a publisher until the broker has answered."
        self.publish_seconds = histogram("publish_seconds", publishing, "publisher", _CALL_BUCKETS)
        end_to_end = "Seconds from enqueuing a message until it is marked as published."
        self.end_to_end_seconds = histogram(
            "end_to_end_seconds", end_to_end, "topic", _DELAY_BUCKETS
        )
        handling = "Seconds that a consumer's transaction takes."
        self.handling_seconds = histogram("handling_seconds", handling, "consumer", _CALL_BUCKETS)
        self.running_seconds = Histogram(
            "running_seconds",
            "Seconds that one attempt of a task or consumer takes, including failed attempts.",
            ["consumer", "task"],
            buckets=_RUNNING_BUCKETS,
            **named,
        )
        delivery = "Seconds from enqueuing a message until a consumer has handled it."
        self.delivery_seconds = histogram("delivery_seconds", delivery, "consumer", _DELAY_BUCKETS)
        self.breaker_open = Gauge(
            "breaker_open",
            "1 while this process finds the publisher's broker down.",
            ["publisher"],
            multiprocess_mode="livemax",
            **named,
        )
        self._observer = _MetricsObserver(self)
        self._receivers: dict[Signal, Callable[..., None]] = {
            signals.message_enqueued: self._on_enqueued,
            signals.message_published: self._on_published,
            signals.message_failed: self._on_failed,
            signals.message_dead: self._on_dead,
            signals.lease_lost: self._on_lease_lost,
            signals.breaker_opened: self._on_breaker_opened,
            signals.breaker_closed: self._on_breaker_closed,
            signals.consumer_failed: self._on_consumer_failed,
            signals.message_unwanted: self._on_unwanted,
            signals.messages_pruned: self._on_pruned,
            signals.webhook_received: self._on_webhook_received,
            signals.webhooks_attempted: self._on_webhooks_attempted,
        }

    def connect(self) -> None:
        """Start updating the metrics from the outbox's signals and from publisher and consumer calls."""
        for signal, receiver in self._receivers.items():
            signal.connect(receiver, weak=False)
        add_observer(self._observer)

    def disconnect(self) -> None:
        """Stop updating the metrics and remove them from the registry."""
        for signal, receiver in self._receivers.items():
            signal.disconnect(receiver)
        remove_observer(self._observer)
        for metric in vars(self).values():
            if isinstance(metric, MetricWrapperBase):
                self._registry.unregister(metric)

    def _on_enqueued(self, messages: list[OutboxMessage], **kwargs: Any) -> None:
        for message in messages:
            self.enqueued.labels(topic_label(message.topic)).inc()

    def _on_published(self, messages: list[Message], **kwargs: Any) -> None:
        now = datetime.now(UTC)
        for topic, group in groupby(messages, key=lambda message: message.topic):
            label = topic_label(topic)
            published, delays = self.published.labels(label), self.end_to_end_seconds.labels(label)
            for message in group:
                published.inc()
                _observe_delay(delays, message, now)

    def _on_failed(self, message: Message, cause: str, **kwargs: Any) -> None:
        self.retried.labels(topic_label(message.topic), cause).inc()

    def _on_dead(self, message: Message, cause: str, **kwargs: Any) -> None:
        self.dead.labels(topic_label(message.topic), cause).inc()

    def _on_lease_lost(self, count: int, **kwargs: Any) -> None:
        self.leases_lost.inc(count)

    def _on_breaker_opened(self, publisher: str, **kwargs: Any) -> None:
        self.breaker_open.labels(publisher).set(1)

    def _on_breaker_closed(self, publisher: str, **kwargs: Any) -> None:
        self.breaker_open.labels(publisher).set(0)

    def _on_consumer_failed(self, consumer: Consumer, failed: Failed, **kwargs: Any) -> None:
        outcome = "postponed" if failed.failure is Failure.POSTPONED else "failed"
        self.consumed.labels(consumer.name, outcome).inc()

    def _on_unwanted(self, **kwargs: Any) -> None:
        self.consumed.labels("", "unwanted").inc()

    def _on_webhook_received(self, name: str, outcome: str, **kwargs: Any) -> None:
        self.webhooks_received.labels(name, outcome).inc()

    def _on_webhooks_attempted(self, attempts: list[Any], **kwargs: Any) -> None:
        for each in attempts:
            outcome = each.error or "succeeded"
            self.webhook_attempts.labels(topic_label(each.topic), outcome).inc()
            self.webhook_seconds.labels(outcome).observe(each.duration)

    def _on_pruned(self, deleted: dict[str, int], **kwargs: Any) -> None:
        for kind, count in deleted.items():
            self.pruned.labels(kind).inc(count)


class _MetricsObserver(Observer):
    """Times publishers and consumers, and counts task messages that bypass the outbox."""

    def __init__(self, metrics: ProcessMetrics) -> None:
        self._metrics = metrics
        self._tasks: set[str] = set()

    def task_bypassed(self, task: str, reason: str) -> None:
        self._metrics.tasks_bypassed.labels(task, reason).inc()

    @contextmanager
    def publishing(self, publishing: Publishing) -> Iterator[None]:
        began = perf_counter()
        yield
        alias = publishing.publisher
        self._metrics.publish_seconds.labels(alias).observe(perf_counter() - began)
        for receipt in publishing.receipts:
            self._metrics.receipts.labels(alias, receipt.kind).inc()

    @contextmanager
    def consuming(self, consuming: Consuming) -> Iterator[None]:
        name, began = consuming.consumer, perf_counter()
        try:
            yield
        except PostponeMessage, UnknownTask:
            raise
        except BaseException:  # The consumer_failed signal counts each message that failed.
            self._observe_running(consuming, perf_counter() - began)
            raise
        seconds, now = perf_counter() - began, datetime.now(UTC)
        self._metrics.handling_seconds.labels(name).observe(seconds)
        if Processed.HANDLED in consuming.processed:
            self._observe_running(consuming, seconds)
        delays = self._metrics.delivery_seconds.labels(name)
        for message, processed in zip(consuming.messages, consuming.processed, strict=True):
            self._metrics.consumed.labels(name, processed.name.lower()).inc()
            if processed.name == "HANDLED":
                _observe_delay(delays, message, now)

    def _observe_running(self, consuming: Consuming, seconds: float) -> None:
        task = task_in(consuming.messages[0])
        if task not in self._tasks and len(self._tasks) < _MAX_TASKS:
            self._tasks.add(task)
        label = task if not task or task in self._tasks else OTHER
        self._metrics.running_seconds.labels(consuming.consumer, label).observe(seconds)


def _observe_delay(histogram: Any, message: Message, now: datetime) -> None:
    """Record the seconds since the message was created.

    The database's clock and this process's clock may differ, so a negative result is recorded as 0.
    """
    if message.created_at is not None:
        histogram.observe(max((now - message.created_at).total_seconds(), 0.0))


# Gauges for the table and the relays. A few small queries read them when Prometheus scrapes.

#: Seconds for which cached statistics are served while another scrape waits for the database.
_STALE: Final = 60.0


def _family(gauge: extensions.Gauge, *, with_values: bool = True) -> Metric:
    family = GaugeMetricFamily(
        f"django_outbox_{gauge.name}", gauge.description, labels=gauge.labels
    )
    for labels, value in gauge.values.items() if with_values else ():
        if value is not None:
            family.add_metric(labels, value)
    return family


_UP: Final = "1 if the outbox tables could be read, otherwise 0."


def _database_up(value: float | None) -> Metric:
    return GaugeMetricFamily("django_outbox_database_up", _UP, value=value)


def _of_each(found: dict[str, Stats | Exception]) -> list[Metric]:
    """Return the gauges of several outboxes, with the label ``database``."""
    merged: dict[str, extensions.Gauge] = {}
    for alias, stats in found.items():
        up = extensions.Gauge("database_up", _UP, (), {(): int(isinstance(stats, Stats))})
        for each in (up, *(gauges(stats) if isinstance(stats, Stats) else ())):
            values = {(*labels, alias): value for labels, value in each.values.items()}
            values |= merged[each.name].values if each.name in merged else {}
            labels = (*each.labels, "database")
            merged[each.name] = extensions.Gauge(each.name, each.description, labels, values)
    return [_family(each) for each in merged.values()]


class OutboxCollector(Collector):
    """A Prometheus collector that reads the state of the outbox from the database.

    You can add it to any registry, for example with ``REGISTRY.register(OutboxCollector())``.

    :param database: The database alias. The default is the database that the outbox writes to, or
        all of ``OUTBOX["DATABASES"]``. In that case, each gauge gets the label ``database``.
    :param max_age: The number of seconds for which the values are cached.
    """

    def __init__(self, database: str | None = None, max_age: float = 10.0) -> None:
        self._database = database
        self._max_age = max_age
        self._lock = threading.Lock()
        self._last: list[Metric] | None = None
        self._read_at = float("-inf")
        self._has_failed = False

    def describe(self) -> list[Metric]:
        """Return the metrics without values. A registry calls this when it registers the collector."""
        return [_database_up(None), *(_family(each, with_values=False) for each in described())]

    def collect(self) -> list[Metric]:
        """Return the metrics, reading the database if the cached values are older than ``max_age``.

        If the database cannot be read, return only ``django_outbox_database_up`` with the value 0.
        While another scrape is reading the database, cached values of up to 60 seconds are
        returned.
        """
        families = self._families()
        return [_database_up(0)] if families is None else families

    def _families(self) -> list[Metric] | None:
        if not self._lock.acquire(blocking=False):
            # Another scrape is already waiting for the database, so do not start a second query.
            return self._last if monotonic() - self._read_at < _STALE else None
        try:
            if monotonic() - self._read_at >= self._max_age:
                self._last = self._read()
                self._read_at = monotonic()
            return self._last
        finally:
            self._lock.release()

    def _read(self) -> list[Metric] | None:
        try:
            if self._database is None and listed_aliases():
                return _of_each(read_each(listed_aliases(), lambda it: collect_status(database=it)))
            alias = self._database or outbox_alias()
            with temporary_connection(alias), serving_if_listed(alias):
                stats = collect_status(database=alias)
            families = [_database_up(1), *(_family(each) for each in gauges(stats))]
        except Exception as error:  # No error may break the /metrics endpoint.
            if not self._has_failed:
                logger.warning(
                    "Could not read the outbox metrics from the database: %s.",
                    type(error).__name__,
                    extra={"event": "metrics_failed", "error": type(error).__name__},
                )
            self._has_failed = True
            return None
        self._has_failed = False
        return families


# Turning the metrics on and off for a registry.

_installed: dict[CollectorRegistry, tuple[ProcessMetrics, OutboxCollector | None]] = {}


def install(registry: CollectorRegistry = REGISTRY, *, database: bool = True) -> bool:
    """Register the outbox metrics and start updating them.

    :param registry: The Prometheus registry. The default is the global registry.
    :param database: Whether to include the metrics that are read from the database.
    :returns: True if this call registered the metrics, or False if they were already registered.
    """
    if registry in _installed:
        return False
    metrics = ProcessMetrics(registry)
    collector = OutboxCollector() if database else None
    if collector is not None:
        registry.register(collector)
    metrics.connect()
    _installed[registry] = (metrics, collector)
    return True


def uninstall(registry: CollectorRegistry = REGISTRY) -> None:
    """Stop updating the outbox metrics and remove them from a registry.

    :param registry: The registry that was passed to ``install()``.
    """
    if registry not in _installed:
        return
    metrics, collector = _installed.pop(registry)
    metrics.disconnect()
    if collector is not None:
        registry.unregister(collector)


# An HTTP port for relays and consumers, which have no web server.


@contextmanager
def metrics_server(host: str, port: int) -> Iterator[int]:
    """Serve ``/metrics`` over HTTP while the ``with`` block runs, and yield the port number.

    If the metrics are not installed yet, they are installed until the block ends.

    :param host: The address to listen on.
    :param port: The port to listen on. If it is 0, the operating system chooses a free port.
    :raises OSError: If the server cannot listen on that address and port.
    """
    with ExitStack() as stack:
        if install():
            stack.callback(uninstall)
        server, thread = start_http_server(port, host, REGISTRY)
        try:
            yield server.server_port
        finally:
            server.shutdown()
            server.server_close()
            thread.join()
