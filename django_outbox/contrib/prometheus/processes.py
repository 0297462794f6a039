"""One metrics port for all processes of ``outbox_consume --processes``."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from prometheus_client import REGISTRY, CollectorRegistry, MetricsHandler
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from django_outbox.contrib.prometheus.metrics import OutboxCollector, install, uninstall

#: The types of metrics that are added up. Of the others, the highest value is served.
_SUMMED: Final = frozenset({"counter", "histogram", "summary"})
#: Metrics by (name, description, type), each with its values by (sample name, labels).
type _Values = dict[tuple[str, str, str], dict[tuple[str, tuple[Any, ...]], float]]


class CombinedMetrics(Collector):
    """Combines the metrics that the worker processes report to their supervisor.

    The counts of a process that has ended are kept, so that no counter goes down.
    """

    def __init__(self, listener: socket.socket) -> None:
        self.listener = listener
        self._running: dict[int, Any] = {}
        self._ended: _Values = {}

    def snapshot(self) -> Any:
        """Return the metrics of the calling process as JSON data."""
        return [
            (each.name, each.documentation, each.type, [sample[:3] for sample in each.samples])
            for each in REGISTRY.collect()
        ]

    def update(self, pid: int, snapshot: Any) -> None:
        """Store the latest snapshot of a process."""
        self._running[pid] = snapshot

    def retire(self, pid: int) -> None:
        """Add the counts of a process that has ended to the totals."""
        _add(self._ended, [each for each in self._running.pop(pid, ()) if each[2] in _SUMMED])

    def collect(self) -> Iterator[Metric]:
        """Yield the combined metrics."""
        values = {family: dict(samples) for family, samples in self._ended.items()}
        for snapshot in self._running.values():
            _add(values, snapshot)
        for family, samples in values.items():
            metric = Metric(*family)
            for (name, labels), value in samples.items():
                metric.add_sample(name, dict(labels), value)
            yield metric

    def answer(self, connection: socket.socket) -> None:
        """Answer one HTTP request with the combined metrics and those from the database."""
        registry = CollectorRegistry()
        registry.register(self)
        registry.register(OutboxCollector())
        connection.setblocking(True)
        server: Any = None
        MetricsHandler.factory(registry)(connection, connection.getpeername(), server)


def _add(values: _Values, snapshot: Iterable[Any]) -> None:
    for name, description, kind, samples in snapshot:
        known = values.setdefault((name, description, kind), {})
        for sample, labels, value in samples:
            key = sample, tuple(labels.items())
            if kind not in _SUMMED:
                known[key] = max(known.get(key, value), value)
            elif sample != f"{name}_created":
                known[key] = known.get(key, 0.0) + value


@contextmanager
def combined_metrics(host: str, port: int) -> Iterator[CombinedMetrics]:
    """Listen on the port, and make the processes that are forked in the block count their work.

    :raises OSError: If that address and port cannot be used.
    """
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.create_server(address, family=family) as listener, ExitStack() as stack:
        listener.setblocking(False)
        # The workers must not read the database for each report.
        if not install(database=False):
            uninstall()
            install(database=False)
            stack.callback(install)
        stack.callback(uninstall)
        yield CombinedMetrics(listener)
