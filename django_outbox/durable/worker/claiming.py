"""Let the row decide whether an offered call may start."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import Q, QuerySet

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.policy import Failed
from django_outbox.databases.claims import LEASED_BY_LENGTH, Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import shared_connection
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.limits import Limiter
from django_outbox.deliveries.outages import Services
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.consumer import CONSUMER
from django_outbox.durable.envelopes import digest_of
from django_outbox.durable.worker.answers import Refusal
from django_outbox.durable.worker.attempt import DurableAttempt
from django_outbox.durable.worker.outcomes import RunOutcome
from django_outbox.durable.worker.settling import DISCARDING, Ended
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.models.deliveries import DeliveryQuerySet
from django_outbox.models.paused import PauseWatch
from django_outbox.signals import send_message_published
from django_outbox.tenants import in_served_outbox
from django_outbox.transports.handling import log_dead_letter

#: A claim waits for this long for a row that is locked, or not quite due by the database's clock.
BRIEFLY: Final = timedelta(seconds=0.5)


class Offer(NamedTuple):
    """An envelope that a worker has received."""

    outbox: OutboxTable
    message_id: UUID
    queue: str
    niceness: int
    digest: str
    """It is empty if the envelope is valid for any message of the call."""
    requeues: int
    token: UUID
    """The token of the claim's lease. A duplicate has another one, and so cannot disturb the run."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Go to the pool as plain values, because pickle imports each class in both processes."""
        outbox, message_id, *others, token = self
        return _unpickled_offer, (tuple(outbox), message_id.int, others, token.int)

    @contextmanager
    def shared_connection(self) -> Iterator[None]:
        """Serve the outbox on one of the process's own connections during the block."""
        with shared_connection(self.outbox.database), self.outbox.served():
            yield

    @property
    def deliveries(self) -> DeliveryQuerySet:
        """The call's delivery, if it has one."""
        return Delivery.objects.using(self.outbox.database).filter(message_id=self.message_id)

    @property
    def messages(self) -> QuerySet[OutboxMessage]:
        """The call's row in the outbox, unless it has been deleted."""
        return OutboxMessage.objects.using(self.outbox.database).filter(message_id=self.message_id)


def _unpickled_offer(outbox: Any, message_id: int, others: list[Any], token: int) -> Offer:
    return Offer._make([OutboxTable(*outbox), UUID(int=message_id), *others, UUID(int=token)])


@lru_cache(maxsize=1024)
def pauses_of(outbox: OutboxTable) -> PauseWatch:
    """Return this process's cache of the outbox's pauses."""
    return PauseWatch(outbox.database)


def claim(offer: Offer, *, starts: bool = False) -> DurableAttempt | Refusal:
    """Lease the call and return its attempt, or return why that is not possible."""
    store = store_for(offer.outbox.database)
    seconds = outbox_settings().lease.total_seconds()
    lease = Lease(offer.token, seconds, f"{socket.gethostname()}:{os.getpid()}"[:LEASED_BY_LENGTH])
    with in_served_outbox():
        delivery, is_published = store.claim_call(
            offer.message_id, offer.queue, offer.niceness, lease, starts=starts
        )
        if delivery is None:
            if _is_almost_free(offer):
                return Refusal.NOT_YET
            withdraw(offer)
            return Refusal.ROW_MISSING if _is_missing(offer) else Refusal.DUPLICATE
    if (message := delivery.message) is None:
        reason = "the message is no longer in the outbox"
        store.end(delivery, Status.DEAD, delivery.failures, reason, Cause.MALFORMED)
        return Refusal.DUPLICATE
    if is_published:
        send_message_published([message])
    # Only a retry changes the message. Re-encryption does too, but the envelope's copy stays valid.
    is_replaced = delivery.was_attempted and offer.digest != digest_of(message.payload)
    if offer.digest and (is_replaced or offer.requeues != delivery.requeues):
        release(offer, delivery)
        return Refusal.DUPLICATE
    return attempt_of(offer, delivery, message)


def attempt_of(offer: Offer, delivery: ClaimedDelivery, message: Message) -> DurableAttempt:
    """Return the attempt for a call that this worker has claimed."""
    store = store_for(offer.outbox.database)
    services = Services(store, CONSUMER, delivery.destination_id)
    leased = LeasedDelivery(delivery, store, services, Limiter(store, CONSUMER, _lane_of(delivery)))
    attempt = DurableAttempt(CONSUMER, message, leased)
    attempt.shared_connection = offer.shared_connection
    return attempt


def release(offer: Offer, delivery: ClaimedDelivery) -> None:
    """Give a claimed call back. If its row is locked, wait, or the call would wait for its lease to end."""
    store = store_for(offer.outbox.database)
    if store.release([delivery]):
        store.undo_claim(offer.message_id, offer.token)


def withdraw(offer: Offer) -> None:
    """Note that the envelope is gone, so that a call which is still waiting gets another one."""
    offered = offer.deliveries.exclude(offered_at=None)
    store_for(offer.outbox.database).update_unlocked(offered, Q(is_running=False), offered_at=None)


def start(offer: Offer, attempt: DurableAttempt) -> Refusal | None:
    """Start the claimed call and return None, or release it and return why it must wait."""
    leased = attempt.lease
    pauses = pauses_of(offer.outbox)
    topic = attempt.message.topic
    store = leased.store
    delivery = leased.delivery
    limiter = leased.limiter
    if delivery.is_started and not delivery.may_be_held:
        return None
    if DURABLE_CONSUMER in pauses.paused.consumers or topic in pauses.paused.topics:
        pauses.forget()  # The keeper may have sent the envelope because the pause has just ended.
    pauses.current()
    gate = DeliveryGate(store, pauses)
    lane = _lane_of(delivery)
    own = [delivery]
    if DURABLE_CONSUMER in pauses.paused.consumers or not gate.admit(lane, own):
        refusal = Refusal.PAUSED
    elif not (
        limiter.claim(own.copy, may_wait=True) if lane.limited_task else limiter.admit(gate, own)
    ):
        refusal = Refusal.LIMITED
    elif not leased.services.admit(gate, own):
        refusal = Refusal.PAUSED
    elif not (delivery.is_started or store.start(own)):
        refusal = Refusal.NOT_YET
    else:
        return None
    release(offer, delivery)
    leased.services.give_back([delivery])
    limiter.give_back()
    return refusal


def settle(attempt: DurableAttempt, ended: Ended) -> bool:
    """Store the outcome, free the call's place under its limit, and return whether the outcome applies."""
    __traceback_hide__ = True
    leased = attempt.lease
    result = ended.result
    applies = attempt.settle(ended)
    with suppress(DatabaseError):  # Places and probes are counted again anyway.
        leased.services.settled(leased.delivery)
        leased.limiter.finish()
    is_dead = applies and ended.outcome is RunOutcome.FAILED and ended.cause not in DISCARDING
    if is_dead and isinstance(result, Failed):
        log_dead_letter(str(attempt.message.id), DURABLE_CONSUMER, result.reason)
    return applies


def _lane_of(delivery: ClaimedDelivery) -> Lane:
    return Lane(
        delivery.destination_id,
        DURABLE_CONSUMER,
        delivery.queue,
        delivery.niceness,
        0.0,
        0,
        delivery.limited_task,
    )


def _is_missing(offer: Offer) -> bool:
    """Return whether the call is gone, or has ended and lacks the requeue that the envelope is for."""
    if offer.requeues:
        for requeues, finished_at in offer.deliveries.values_list("requeues", "finished_at"):
            return finished_at is not None and (requeues or 0) < offer.requeues
    return not offer.messages.exists()


def _is_almost_free(offer: Offer) -> bool:
    # The status is not in the filter, or the database might read the index of the whole backlog.
    is_soon = Q(available_at__lte=DatabaseNow() + BRIEFLY, is_running=False, is_paused=False) | Q(
        lease_token=offer.token
    )
    is_unpublished = Status.PENDING in offer.messages.values_list("status", flat=True)
    if Status.PENDING in offer.deliveries.filter(is_soon).values_list("status", flat=True):
        return True
    if is_missing := is_unpublished and not offer.deliveries.exists():
        # A web process may have got the setting before migrate and the workers.
        store_consumers([CONSUMER], using=offer.outbox.database)
    return is_missing
