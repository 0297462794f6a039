"""List the deliveries of one consumer, task or publisher, and group their failures.

The lists contain what ``monitoring/tallies.py`` counts, and are read in the order of an index.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final
from uuid import UUID

from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import failures_by_message
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.lifecycle import State
from django_outbox.encryption.tenancy import configured
from django_outbox.messages import Message
from django_outbox.models import Delivery, DeliveryStatus, OutboxMessage, StoredFailure
from django_outbox.operations.monitoring.tallies import STATES, TASK, deliveries_of
from django_outbox.tenants import bound_to_outbox

#: The lists of finished deliveries, which are not counted, by the names that URLs use.
FINISHED: Final = {"handled": State.DONE, "discarded": State.DISCARDED}
#: The states whose deliveries are grouped by their failure. A retry that is due counts as due.
FAILED: Final = ("retrying", "dead", "due")
#: How many deliveries of one state are inspected to group their failures.
GROUPED = 1_000
#: How many of the latest finished deliveries, of all destinations, are searched for one list.
SEARCHED = 50_000


@dataclass(frozen=True, slots=True)
class Fault:
    """What a failure has in common with others: the exception's class and the line that raised it.

    If no exception was stored, ``error`` is the delivery's last error and ``location`` is empty.
    """

    error: str
    location: str = ""
    cause: str = field(default="", compare=False)

    @classmethod
    def of(cls, delivery: Delivery, stored: StoredFailure | None) -> Fault:
        """Return the fault of a delivery's last attempt."""
        # The stored failure is from an earlier attempt if, for example, the last one crashed.
        if stored and stored.exception and stored.cause == delivery.last_cause:
            return cls(stored.exception, stored.location, stored.cause)
        error = delivery.last_error.partition("\n")[0].partition(", attempt ")[0]
        return cls(error, cause=delivery.last_cause)

    @property
    def key(self) -> str:
        """Return a digest for URLs, which must not contain the text of an error."""
        text = f"{self.error}\n{self.location}"
        return sha256(text.encode(errors="replace")).hexdigest()[:16]

    def __str__(self) -> str:
        return f"{self.error} ({self.location})" if self.location else self.error


@dataclass(frozen=True, slots=True)
class DeliveryList:
    """The deliveries of one consumer, task or publisher that are in one state."""

    kind: str
    name: str
    state: str
    """A key of ``STATES`` or ``FINISHED``, or an empty string for all states."""
    fault: str = ""
    """If this is the key of a ``Fault``, ``matching()`` keeps only the deliveries that have it."""

    def rows(self) -> QuerySet[Delivery]:
        """Return the deliveries in this state, unordered and with any fault."""
        if self.state in STATES:
            return deliveries_of(self.kind, self.name, self.state)
        rows = deliveries_of(self.kind, self.name)
        return rows.filter(FINISHED[self.state].condition) if self.state else rows

    def in_order(self) -> QuerySet[Delivery]:
        """Return ``rows()`` with the next to run, or the latest to finish, first."""
        rows = self.rows()
        if self.state == "dead":
            return rows.order_by("-id")
        if self.state == "blocked":
            return rows.filter(ordering_key__isnull=False).order_by("ordering_key", "status", "id")
        if self.state not in FINISHED:
            return rows.order_by("queue", "niceness", "available_at", "id")
        # No index lists the finished deliveries of one destination.
        latest = Delivery.objects.using(rows.db).filter(FINISHED[self.state].condition)
        times = latest.order_by("-finished_at").values_list("finished_at", flat=True)
        for oldest in times[SEARCHED : SEARCHED + 1]:
            rows = rows.filter(finished_at__gte=oldest)
        return rows.order_by("-finished_at")

    def with_faults(self, deliveries: Sequence[Delivery]) -> list[tuple[Delivery, Fault]]:
        """Return each of these deliveries with the fault of its last attempt.

        They are matched in Python instead of with a join, because the failures may be in another
        database.
        """
        failed = [each for each in deliveries if each.last_error]
        stored: dict[UUID, StoredFailure] = {}
        if failed and self.kind != "publisher":
            with bound_to_outbox():
                consumer = TASK_CONSUMER if self.kind == TASK else self.name
                stored = failures_by_message(consumer, _as_messages(failed))
        return [(each, Fault.of(each, stored.get(each.message_id))) for each in deliveries]

    def matching(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Return those of the deliveries that have this list's fault, or all if it has none."""
        if not self.fault:
            return list(deliveries)
        return [each for each, fault in self.with_faults(deliveries) if fault.key == self.fault]


def _as_messages(deliveries: Sequence[Delivery]) -> list[Message]:
    headers = {}
    if configured() is not None:  # Only the header says in which tenant a failure is stored.
        rows = OutboxMessage.objects.using(deliveries[0]._state.db)
        rows = rows.filter(message_id__in=[each.message_id for each in deliveries])
        headers = {id_: it for id_, it in rows.values_list("message_id", "headers") if it}
    source = outbox_settings().source
    return [
        Message(
            id=each.message_id,
            topic=each.topic,
            body="",
            headers=headers.get(each.message_id, {}),
            source=source,
        )
        for each in deliveries
    ]


def blockers_of(deliveries: Iterable[Delivery]) -> dict[int, Delivery]:
    """Map the id of each blocked delivery to the delivery that its aggregate is waiting for.

    That one is annotated with its ``state``. A delivery is left out if the one before it has just
    finished.
    """
    blocked = [each for each in deliveries if each.status == DeliveryStatus.BLOCKED]
    if not blocked:
        return {}
    candidates = Delivery.objects.using(blocked[0]._state.db).filter(
        Q(status=DeliveryStatus.PENDING) | Q(status=DeliveryStatus.DEAD, blocks_when_dead=True),
        destination_id__in={each.destination_id for each in blocked},
        ordering_key__in={each.ordering_key for each in blocked},
    )
    found: dict[int, Delivery] = {}
    for first in candidates.annotate(state=State.among(*State)).order_by("id"):
        for each in blocked:
            is_same = (each.destination_id, each.ordering_key) == (
                first.destination_id,
                first.ordering_key,
            )
            if is_same and (first.id < each.id or first.status == DeliveryStatus.PENDING):
                found.setdefault(each.id, first)
    return found
