"""The hooks through which a feature or another app adds statistics, problems and metrics to the status.

A ``StatusExtension`` keeps its values in ``Stats.extra``, and its problems come last. A feature that has a
field of ``Stats``, or whose problems have a place among the core's, uses ``add_reading()`` and ``add_condition()``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from django_outbox.operations.diagnoses.base import Condition, Diagnosis, Limits
    from django_outbox.operations.monitoring.stats import Stats

#: The monotonic time at which this process started the app.
STARTED_AT: Final = monotonic()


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


#: Functions that return an extension, or None if the project does not use its feature.
_extensions: dict[object, Callable[[], StatusExtension | None]] = {}


def add_extension(extension: StatusExtension) -> None:
    """Register a ``StatusExtension``. It replaces an earlier instance of the same class."""
    _extensions[type(extension)] = lambda: extension


def add_optional_extension(
    create: Callable[[], StatusExtension], *, only_if: Callable[[], bool]
) -> None:
    """Register the extension of a feature that is imported only if ``only_if()`` is true."""
    _extensions[create] = lambda: create() if only_if() else None


def extensions() -> tuple[StatusExtension, ...]:
    """Return the ``StatusExtension`` objects that apps have registered."""
    found = [get_extension() for get_extension in _extensions.values()]
    return tuple(extension for extension in found if extension is not None)


#: Each function that ``add_reading()`` has registered, with its ``only_if``.
readings: dict[Callable[[Stats, str], Stats], Callable[[], object]] = {}


def add_reading(read: Callable[[Stats, str], Stats], *, only_if: Callable[[], object]) -> None:
    """Register a function that fills in a feature's field of the statistics.

    :param read: It takes the statistics and the outbox's database alias, and returns a changed copy.
    :param only_if: It returns whether the project uses the feature. If not, ``read`` is not called.
    """
    readings[read] = only_if


@dataclass(frozen=True, slots=True)
class AddedCondition:
    """The arguments of ``add_condition()``."""

    condition: Condition
    before: str
    only_if: Callable[[Stats], object] | None


added_conditions: dict[Condition, AddedCondition] = {}


def add_condition(
    condition: Condition, *, before: str, only_if: Callable[[Stats], object] | None = None
) -> None:
    """Register a function that detects one of a feature's problems.

    :param before: The name of the function in ``diagnoses.conditions.CONDITIONS`` whose problems are listed next.
    :param only_if: If it returns something false, ``condition`` is not called, and so is not imported.
    """
    added_conditions[condition] = AddedCondition(condition, before, only_if)
