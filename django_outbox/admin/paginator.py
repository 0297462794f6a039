"""Pagination for admin lists whose tables are too large to count."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from django.core.paginator import Paginator
from django.utils.functional import cached_property

from django_outbox.operations.monitoring.figures import COUNTED

if TYPE_CHECKING:
    from django.db.models import QuerySet

    _Paginator = Paginator[Any]
else:
    _Paginator = Paginator


class CappedPaginator(_Paginator):
    """A paginator that counts at most ``COUNTED`` rows. Use a filter to reach the other rows."""

    @cached_property
    def count(self) -> int:
        """Return the number of rows, or ``COUNTED`` if there are more."""
        if isinstance(self.object_list, list):
            return len(self.object_list)
        rows = cast("QuerySet[Any]", self.object_list)
        return rows[:COUNTED].count()

    @property
    def is_capped(self) -> bool:
        """Return whether there may be more rows than were counted."""
        return self.count >= COUNTED
