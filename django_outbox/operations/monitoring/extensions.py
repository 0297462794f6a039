"""The hook through which another app adds statistics, problems and metrics to the outbox's status."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django_outbox.operations.diagnoses.base import Diagnosis, Limits
    from django_outbox.operations.monitoring.stats import Stats


@dataclass(frozen=True, slots=True)
class Gauge:
    """A Prometheus gauge whose values are read from the statistics."""

    name: str
    """The metric's name, without the prefix ``django_outbox_``."""
    description: str
    labels: tuple[str, ...]
    values: Mapping[tuple[str, ...], float | None]
    """The value for each combination of label values. A value of None is unknown and is left out."""


class StatusExtension:
    """The base class for additions to the dashboard, ``outbox_stats``, the health view and the metrics.

    Override the methods that you need, and call ``add_extension()`` in the app's ``ready()``.
    """

    def extend(self, stats: Stats, database: str) -> Stats:
        """Return a copy of the statistics that includes the app's own data.

        Add a ``FlowRow`` to ``stats.flow`` for each of the app's destinations, and put any other
        values into ``stats.extra``.

        This is the only method that should query the database. Use a fixed number of queries, each of which
        reads a limited number of rows.
        """
        return stats

    def diagnose(self, stats: Stats, limits: Limits) -> Iterable[Diagnosis]:
        """Return the problems that this extension detects in the statistics. The default is none."""
        return ()

    def gauges(self, stats: Stats) -> Iterable[Gauge]:
        """Return the app's own Prometheus gauges, computed from ``stats``. The default is none.

        The rows in ``stats.flow`` and the diagnoses get metrics automatically.
        """
        return ()

    def pauses(self, database: str) -> Iterable[Diagnosis]:
        """Return a ``Diagnosis`` for each thing that the app has paused without a ``Pause`` row.

        An example is a paused webhook endpoint. The lists of pauses include these entries.
        """
        return ()


_extensions: dict[type[StatusExtension], StatusExtension] = {}


def add_extension(extension: StatusExtension) -> None:
    """Register a ``StatusExtension``. It replaces an earlier instance of the same class."""
    _extensions[type(extension)] = extension


def extensions() -> tuple[StatusExtension, ...]:
    """Return the ``StatusExtension`` objects that apps have registered."""
    return tuple(_extensions.values())
