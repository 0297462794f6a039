"""Find the messages that a receiver names by their numbers, and the numbers that have expired."""

from __future__ import annotations

from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.counts import read_ranges
from django_outbox.models import SentNumber
from django_outbox.operations.inbox_retention import unseen_retention


def has_numbers(named: str) -> Q:
    """Return a filter for the messages with numbers such as ``SERIES:3,7-9``, unless those have expired."""
    series, _colon, text = named.partition(":")
    ranges = Q(*(("number__range", each) for each in read_ranges(text)), _connector=Q.OR)
    rows = SentNumber.objects.filter(ranges, ~_has_expired(), series=series)
    return Q(message_id__in=rows.values("message_id"))


def expired_numbers(alias: str) -> QuerySet[SentNumber] | None:
    """Return the numbers that pruning deletes."""
    if not has_table(SentNumber, alias):
        return None
    return SentNumber.objects.using(alias).filter(_has_expired()).order_by("created_at")


def _has_expired() -> Q:
    """A number ends before an inbox can forget its event, so that an old command repeats nothing."""
    age = unseen_retention() or outbox_settings().retention.published
    return Q(pk__in=[]) if age is None else Q(created_at__lt=DatabaseNow() - age)
