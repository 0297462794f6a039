"""Report that nothing deletes the rows whose retention period has ended."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from django_outbox.logs.times import in_words
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.monitoring.stats import Stats


def not_pruned(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report that rows have outlived their retention period by days."""
    if stats.unpruned_for is not None:
        summary = _("Old messages are not being pruned: the retention of the oldest ended %s ago.")
        advice = _(
            "The tables grow and keep personal data until then. Add --prune to outbox_relay or"
            " outbox_consume, or run manage.py outbox_prune daily. If you already do, run it by hand to"
            " see why it fails."
        )
        yield Diagnosis(
            "not_pruned", Level.WARNING, "", summary % in_words(stats.unpruned_for), advice
        )
