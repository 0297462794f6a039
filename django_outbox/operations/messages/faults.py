"""Group failed deliveries by their error, with exact counts, for the admin and the commands.

One SQL expression defines a delivery's fault. Groups, lists, confirmations and actions all use it, so
their numbers agree. That is slower than a sample, but exact.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final

from django.db import connections
from django.db.models import (
    Count,
    Max,
    Min,
    OuterRef,
    QuerySet,
    Subquery,
    TextField,
    Value,
)
from django.db.models.functions import Coalesce, Concat, Left, StrIndex

from django_outbox.databases import alias_for
from django_outbox.databases.clock import as_moment
from django_outbox.foundation.logs.text import SHOWN_ERROR_LENGTH
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import Delivery, DestinationKind, ProcessedMessage, StoredFailure
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.tallies import TASK

#: How many errors of one consumer or task get a row of their own in the table of all dead letters.
ERRORS_EACH: Final = 3


@dataclass(frozen=True, slots=True)
class Fault:
    """What a failure has in common with others: the exception's class and the line that raised it.

    If no exception was stored, ``error`` is the delivery's last error and ``location`` is empty.
    """

    error: str
    location: str = ""
    cause: str = field(default="", compare=False)

    @classmethod
    def parse(cls, text: str, cause: str = "") -> Fault:
        """Return the fault that the annotation of ``with_fault()`` stands for."""
        error, _, location = text.partition("\n")
        return cls(error, location, cause)

    @property
    def key(self) -> str:
        """Return a digest for URLs, which must not contain the text of an error."""
        text = f"{self.error}\n{self.location}"
        return sha256(text.encode(errors="replace")).hexdigest()[:16]

    def __str__(self) -> str:
        return f"{self.error} ({self.location})" if self.location else self.error


@dataclass(frozen=True, slots=True)
class FaultGroup:
    """The messages that have failed in the same way at one consumer, task, publisher or queue."""

    kind: str
    name: str
    fault: Fault
    number: int
    since: datetime | None = None
    """When the first of them became dead."""
    latest: datetime | None = None
    other_errors: int = 0
    """If the group stands for several smaller ones, their number. ``fault`` is then empty."""


def with_fault(rows: QuerySet[Delivery]) -> QuerySet[Any]:
    """Annotate each delivery with ``fault``: its error, and the line that raised it on a second line.

    The line is missing if the stored failures cannot be joined, because they are in another database
    or have the ids of tenants.
    """
    fault: Any = _before(_before(Left("last_error", SHOWN_ERROR_LENGTH), "\n"), ", attempt ")
    if alias_for(ProcessedMessage) == rows.db and has_table(StoredFailure, rows.db):
        # The stored failure is from an earlier attempt if, for example, the last one crashed.
        stored = StoredFailure.objects.exclude(exception="").filter(
            message_id=OuterRef("message_id"),
            consumer=OuterRef("destination__name"),
            cause=OuterRef("last_cause"),
        )
        raised = Concat("exception", Value("\n"), "location", output_field=TextField())
        fault = Coalesce(Subquery(stored.values_list(raised)), fault, output_field=TextField())
    return rows.annotate(fault=fault)


def _before(text: Any, separator: str) -> Left:
    end = StrIndex(Concat(text, Value(separator), output_field=TextField()), Value(separator))
    return Left(text, end - 1, output_field=TextField())  # type: ignore[arg-type]  # Any text will do.


def having_fault(rows: QuerySet[Delivery], key: str) -> QuerySet[Delivery]:
    """Keep the deliveries whose fault has this ``Fault.key``, or all of them if ``key`` is empty."""
    if not key:
        return rows
    described = with_fault(rows)
    texts = described.order_by().values_list("fault", flat=True).distinct()
    return described.filter(fault__in=[each for each in texts if Fault.parse(each).key == key])


def fault_groups(rows: QuerySet[Delivery], *, by_task: bool = True) -> list[FaultGroup]:
    """Count the deliveries by their destination and fault in one statement, largest group first.

    With ``by_task``, the deliveries of tasks are counted under the name of each task.
    """
    columns = ("destination__kind", "destination__name", "topic", "fault", "last_cause")
    figures = (Count("id"), Min("finished_at"), Max("finished_at"))
    counted = with_fault(rows.order_by()).values_list(*columns).annotate(*figures)
    parts = defaultdict[object, list[FaultGroup]](list)
    for own_kind, own_name, topic, text, cause, number, *times in counted:
        task = by_task and own_kind == DestinationKind.CONSUMER and task_of(topic)
        kind, name = (TASK, task) if task else (own_kind, own_name)
        fault = Fault.parse(text, cause)
        since, latest = (it and as_moment(it, connections[rows.db]) for it in times)
        parts[kind, name, fault].append(FaultGroup(kind, name, fault, number, since, latest))
    return largest_first(map(_merged, parts.values()))


def largest_first(groups: Iterable[FaultGroup]) -> list[FaultGroup]:
    """Return the groups by their size, in an order that is the same for each request."""
    return sorted(groups, key=lambda each: (-each.number, each.name, str(each.fault)))


def summarised(groups: Iterable[FaultGroup]) -> list[FaultGroup]:
    """Return the groups, largest first, with the rarer errors of each consumer or task merged into one.

    Otherwise, a consumer whose error names each message would push all others off the page.
    """
    by_name = defaultdict[object, list[FaultGroup]](list)
    for each in largest_first(groups):
        by_name[each.kind, each.name].append(each)
    found = []
    for own in by_name.values():
        if len(rest := own[ERRORS_EACH:]) > 1:
            rest = [replace(_merged(rest), fault=Fault(""), other_errors=len(rest))]
        found += [*own[:ERRORS_EACH], *rest]
    return largest_first(found)


def _merged(groups: Sequence[FaultGroup]) -> FaultGroup:
    return replace(
        groups[0],
        number=sum(each.number for each in groups),
        since=min((each.since for each in groups if each.since), default=None),
        latest=max((each.latest for each in groups if each.latest), default=None),
    )
