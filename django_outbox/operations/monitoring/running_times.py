"""Read the typical and worst running times of tasks and consumers from the history."""

from __future__ import annotations

from collections import defaultdict
from datetime import datetime

from django_outbox.consumers.history.figures import Series
from django_outbox.consumers.history.running_times import RunningTimes
from django_outbox.consumers.history.table import Period, stored_figures
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.models import HistoryInterval


def running_times(
    period: Period, only: Series | None = None, now: datetime | None = None
) -> dict[Series, RunningTimes]:
    """Return the running times of each task and consumer that ran in the period, or of ``only``.

    ``now`` is the database's time, if the caller has already read it.

    The result is empty if the history includes the work of tenants other than the active one.
    """
    if confined_tenant(HistoryInterval) is not None:
        return {}
    alias, found = outbox_alias(), defaultdict[Series, RunningTimes](RunningTimes)
    for figures in stored_figures(alias, period, now or read_clock(alias), only):
        if figures.times:
            found[Series(*figures.times["of"])] += RunningTimes.from_json(figures.times)
    return dict(found)
