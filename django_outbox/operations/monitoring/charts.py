"""Lay out the charts of the history. The template draws them as SVG, without scripts or styles.

Only the plotted area is stretched to the available width. The labels are positioned in percent, so
they keep their size on every screen.

The server draws the charts, because a chart library would need a CDN or a vendored copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count, groupby
from typing import Any, Final, NamedTuple

from django.utils import formats
from django.utils.translation import gettext as _

from django_outbox.consumers.history.figures import (
    ANY_TASK,
    RELAYS,
    TOTAL,
    UNKNOWN,
    Figures,
    Series,
)
from django_outbox.consumers.history.table import HOUR, Interval, Period, read, with_companion
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.foundation.logs.times import in_words, local
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.models import HistoryInterval

#: The height of the plotted area in SVG units. Each interval is one unit wide.
_HEIGHT: Final = 100
#: The least height of a value above zero, so that one failure is visible next to thousands.
_LEAST: Final = 3
_ROUND_NUMBERS: Final = (12, 16, 20, 30, 40, 60, 80, 100)
#: The seconds at which the axis of waiting times may end, below a day. Each can be halved evenly.
_ROUND_SECONDS: Final = (
    *(each * unit for unit in (1, 60) for each in (2, 4, 10, 20, 40, 60)),
    *(hours * 3600 for hours in (2, 4, 8, 12, 24)),
)
_DAY: Final = 86_400

_Values = Sequence[float | None]


class Line(NamedTuple):
    """The values of one figure in each interval, and the same as text."""

    name: str
    values: _Values
    texts: Sequence[str]


@dataclass(frozen=True, slots=True)
class Chart:
    """One filled line, and in the charts of the totals perhaps a dashed one for the relays."""

    key: str
    title: str
    lines: Sequence[Line]
    top: float
    """The value at the top of the vertical axis."""
    as_text: Callable[[float], str]
    now: float = 0
    """The current value, which is drawn as a point unless it is 0."""
    now_text: str = ""

    @property
    def now_at(self) -> int:
        """Return the position of the current value from the top, in percent."""
        return self._y(self.now)

    @property
    def scale(self) -> list[tuple[int, str]]:
        """Return the position from the top, in percent, and the label of each horizontal rule."""
        return [(at, self.as_text(self.top * (100 - at) / 100)) for at in (0, 50, 100)]

    @property
    def summary(self) -> str:
        """Return the latest and the highest value of each line as sentences."""
        return " ".join(map(_summary, self.lines))

    @property
    def outlines(self) -> list[str]:
        """Return the SVG path of each line, which is interrupted where nothing is known."""
        return ["".join(f"M{x} {y}{steps}" for x, y, steps in self._runs(n)) for n in self.lines]

    @property
    def area(self) -> str:
        """Return the SVG path of the area below the first line."""
        runs = self._runs(self.lines[0])
        return "".join(f"M{x} {_HEIGHT}V{y}{steps}V{_HEIGHT}Z" for x, y, steps in runs)

    @property
    def gaps(self) -> str:
        """Return the SVG path that covers the intervals in which the first line is unknown."""
        runs = _grouped([each is None for each in self.lines[0].values])
        return "".join(f"M{x} 0h{width}V{_HEIGHT}H{x}Z" for x, width, is_gap in runs if is_gap)

    def _runs(self, line: Line) -> Iterator[tuple[int, int, str]]:
        """Yield the first point and the following steps of each stretch of known values."""
        for x, width, is_known in _grouped([each is not None for each in line.values]):
            if is_known:
                ys = [self._y(each or 0) for each in line.values[x : x + width]]
                yield x, ys[0], "".join(f"V{y}h{length}" for _x, length, y in _grouped(ys))

    def _y(self, value: float) -> int:
        return _HEIGHT - (max(round(_HEIGHT * value / self.top), _LEAST) if value else 0)


def _grouped(values: Sequence[Any]) -> Iterator[tuple[int, int, Any]]:
    """Yield the position, the length and the value of each run of equal values."""
    position = 0
    for value, run in groupby(values):
        length = len(list(run))
        yield position, length, value
        position += length


def _summary(line: Line) -> str:
    known = [(v, text) for v, text in zip(line.values, line.texts, strict=True) if v is not None]
    if not known:
        return _("%(name)s: no data.") % {"name": line.name}
    return _("%(name)s: latest %(latest)s, highest %(highest)s.") % {
        "name": line.name,
        "latest": line.texts[-1],
        "highest": max(known)[1],
    }


def round_number(most: float) -> int:
    """Return the lowest round number that is at least ``most`` and can be halved evenly."""
    numbers = (each * 10**power // 10 for power in count() for each in _ROUND_NUMBERS)
    return int(next(each for each in numbers if each >= max(most, 2) and each % 2 == 0))


def round_seconds(most: float) -> int:
    """Return the lowest round duration that is at least ``most`` seconds and can be halved evenly."""
    shorter = (each for each in _ROUND_SECONDS if each >= most)
    return next(shorter, None) or _DAY * round_number(most / _DAY)


def _number(value: float) -> str:
    return formats.number_format(round(value), force_grouping=True)


def _duration(seconds: float) -> str:
    return in_words(timedelta(seconds=seconds))


def _chart(key: str, title: str, now: Figures, *lines: tuple[str, Sequence[Figures]]) -> Chart:
    """Return the chart of the field ``key`` of the figures."""
    as_text, rounded = (_duration, round_seconds) if key == "wait" else (_number, round_number)

    def text(figures: Figures) -> str:
        if (value := getattr(figures, key)) is None:
            return _("no data")
        return as_text(value) + ("+" if key == "backlog" and figures.is_lower_bound else "")

    drawn = [
        Line(name, [getattr(each, key) for each in figures], list(map(text, figures)))
        for name, figures in lines
    ]
    most = max(value or 0 for line in drawn for value in line.values)
    current = getattr(now, key) or 0
    label = (_("%s due now") if key == "backlog" else _("%s now")) % text(now)
    return Chart(key, title, drawn, rounded(max(most, current)), as_text, current, label)


def _charts(
    period: Period, series: Series, intervals: Sequence[Interval], now: Figures
) -> list[Chart]:
    own = [each.figures[series] for each in intervals]
    if series.kind == ANY_TASK.kind:
        own = [a.merged(b.figures[ANY_TASK]) for a, b in zip(own, intervals, strict=True)]
    handled, failed = [(_("Handled"), own)], [(_("Failed"), own)]
    if series == TOTAL:
        relays = [each.figures[RELAYS] for each in intervals]
        if any(each.handled for each in relays):
            handled.append((_("Published"), relays))
        if any(each.failed for each in relays):
            failed.append((_("Failed to publish"), relays))
    step = {"duration": in_words(timedelta(minutes=period.step))}
    is_hour = period is HOUR
    return [
        _chart("backlog", _("Backlog"), now, (_("Backlog"), own)),
        _chart(
            "handled",
            _("Handled per minute") if is_hour else _("Handled per %(duration)s") % step,
            now,
            *handled,
        ),
        _chart(
            "failed",
            _("Failed per minute") if is_hour else _("Failed per %(duration)s") % step,
            now,
            *failed,
        ),
        _chart("wait", _("Waiting time"), now, (_("Waiting time"), own)),
    ]


def _section(
    period: Period, series: Series, intervals: Sequence[Interval], now: Figures
) -> dict[str, Any]:
    charts = _charts(period, series, intervals, now)
    lines = [line for chart in charts for line in chart.lines]
    times = [local(each.begins) for each in intervals]
    # One row for each run of intervals with the same figures, so that quiet hours take one line.
    runs = _grouped(list(zip(*(line.texts for line in lines), strict=True)))
    every = 15 if period is HOUR else 360
    return {
        "name": period.name,
        "title": _("Last hour") if period is HOUR else _("Last 24 hours"),
        "width": period.length,
        "unfinished": not intervals[-1].is_over,
        "is_empty": not now.backlog
        and all(value is None for line in lines for value in line.values),
        "charts": charts,
        "ticks": [
            (f"{100 * position / period.length:.1f}", f"{time:%H:%M}")
            for position, time in enumerate(times)
            if (60 * time.hour + time.minute) % every == 0
        ],
        "columns": [line.name for line in lines],
        "rows": [
            (f"{times[at]:%H:%M}", f"{local(intervals[at + length - 1].ends):%H:%M}", texts)
            for at, length, texts in reversed(list(runs))
        ],
    }


def history_of(
    series: Series, now: Figures = UNKNOWN, at: datetime | None = None
) -> list[dict[str, Any]]:
    """Return what the template shows for each period.

    ``at`` is the database's time, if the caller has already read it.

    The list is empty if the figures include the work of tenants other than the active one.
    """
    if confined_tenant(HistoryInterval) is not None:
        return []
    alias = outbox_alias()
    periods = read(alias, with_companion(series), at or read_clock(alias))
    return [_section(period, series, intervals, now) for period, intervals in periods.items()]
