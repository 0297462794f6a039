"""Read which durable calls the workers have received although the database did not have them."""

from __future__ import annotations

from collections import Counter
from datetime import datetime

from django_outbox.consumers.history.figures import MISSING_CALLS
from django_outbox.consumers.history.table import DAY, stored_figures


def missing_calls(alias: str, now: datetime) -> dict[str, int]:
    """Return their number within the last day for each task, the largest first."""
    counts = Counter[str]()
    for figures in stored_figures(alias, DAY, now, MISSING_CALLS):
        counts.update(figures.tasks)
    return dict(counts.most_common())
