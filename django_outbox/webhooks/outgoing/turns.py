"""Claim deliveries for a webhook endpoint while a sender has leased it, and queue their requests.

The period for which one sender holds that lease is called a *turn*.
"""

from __future__ import annotations

from datetime import timedelta
from math import ceil
from time import monotonic
from typing import Final

from django_outbox.databases.claims import Lease
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.encryption.exceptions import DecryptionFailed, EncryptionError, KeyDestroyed
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.models import Status
from django_outbox.tenants import TenantRefused, refuse_foreign
from django_outbox.webhooks.outgoing.cursors import Cursors
from django_outbox.webhooks.outgoing.dispatch import Channel, Job
from django_outbox.webhooks.outgoing.payloads import body_builder
from django_outbox.webhooks.outgoing.targets import Target

logger = get_logger("django_outbox.webhooks")

#: How long an endpoint or a delivery is postponed if an encryption key is missing or the key
#: service is down.
KEY_WAIT: Final = timedelta(seconds=30)
_FIRST_BATCH, _LARGEST_BATCH = 8, 512
#: The maximum total size in bytes of the messages in one claim. Nothing more is claimed while the
#: queued requests are this large.
_BATCH_BYTES: Final = 1024 * 1024
#: The size of a claim is adjusted so that sending its deliveries takes about this many seconds.
_BATCH_SECONDS: Final = 0.5
#: Seconds between two claims while requests are in flight and nothing else was due.
_CLAIM_AGAIN: Final = 0.2


class Turn:
    """The state of one webhook endpoint while this sender has leased it, with its claimed
    deliveries.
    """

    def __init__(
        self,
        store: DeliveryStore,
        gate: DeliveryGate,
        cursors: Cursors,
        lease: Lease,
        target: Target,
    ) -> None:
        self.target, self.channel = target, Channel(target)
        self.began_at = monotonic()
        self.held: dict[int, ClaimedDelivery] = {}
        """The deliveries that are queued, in flight, or have a result that is not yet recorded."""
        self.has_claimed = False
        self.is_unhealthy = target.is_failing or target.last_cause != ""
        """Whether the endpoint's row may record failures, which a success has to clear."""
        self._store, self._gate, self._cursors, self._lease = store, gate, cursors, lease
        self._build = body_builder(target.personal_fields)
        self._batch = 1 if target.failures else _FIRST_BATCH
        self._claimed_at = self.began_at
        self._is_drained = False
        self._may_unblock = target.ordered
        self._first_settled: int | None = None
        """The lowest id among the ordered deliveries that have ended since the last ``_unblock()``."""

    @property
    def is_over(self) -> bool:
        """Whether the sender can release the endpoint: it holds no deliveries and will claim no
        more.
        """
        return not self.held and (self._is_drained or self.channel.is_halted)

    def settled(self, delivery: ClaimedDelivery) -> None:
        """Stop tracking a delivery whose result has been stored in the database."""
        self.held.pop(delivery.id, None)
        if delivery.ordering_key is not None:
            self._may_unblock, self._is_drained = True, False
            self._first_settled = min(delivery.id, self._first_settled or delivery.id)
            if delivery.was_attempted:  # Its successors have been due for longer than it has.
                self._cursors.forget([self.target.id])

    def take_back(self) -> list[ClaimedDelivery]:
        """Start no more requests to the endpoint, and return the deliveries that were not sent.

        The caller has to release them.
        """
        self._cursors.forget([self.target.id])
        unsent = [self.held.pop(job.delivery.id) for job in self.channel.take_back()]
        for each in unsent:
            each.may_have_run = False
        return unsent

    def refill(self) -> None:
        """Claim more of the endpoint's deliveries if its queue of requests is running low."""
        if not self._needs_more():
            return
        rows = self._next_batch()
        if self._may_unblock:
            self._unblock()
        claimed = self._claim(rows)
        if not claimed and not self.has_claimed and not self.target.ordered:
            self._unblock()  # The endpoint may have been ordered earlier.
            claimed = self._claim(rows)
        self.has_claimed |= bool(claimed)
        self._claimed_at, self._is_drained = monotonic(), len(claimed) < rows
        self.channel.low_water = 0 if self._is_drained else rows // 2
        # The requests run in a thread that has no database, so the deliveries are started here.
        for delivery in self._gate.start(claimed, is_counted=False):
            if delivery.id not in self.held and (job := self._job(delivery)):
                self.held[delivery.id] = delivery
                self.channel.queue.append(job)

    def _needs_more(self) -> bool:
        channel = self.channel
        if channel.is_halted or len(channel.queue) > channel.low_water:
            return False
        if self._is_drained:
            has_room = 0 < len(self.held) < channel.window
            return has_room and monotonic() >= self._claimed_at + _CLAIM_AGAIN
        if channel.low_water == 0 and len(self.held) >= channel.window:
            return False
        return sum(len(job.body) for job in channel.queue.copy()) < _BATCH_BYTES

    def _next_batch(self) -> int:
        """Return how many deliveries to claim: many for a fast endpoint, and few for a slow one."""
        if self.has_claimed and not self.channel.failures:
            lasted = monotonic() - self._claimed_at
            if lasted < _BATCH_SECONDS and not self._is_drained:
                self._batch = min(self._batch * 2, _LARGEST_BATCH)
            elif lasted > 4 * _BATCH_SECONDS:
                self._batch //= 2
        self._batch = max(self._batch, self.channel.window)
        rate = self.target.rate_limit
        return self._batch if rate is None else min(self._batch, ceil(rate))

    def _claim(self, rows: int) -> list[ClaimedDelivery]:
        lane, began = self._cursors.lane(self.target.id), monotonic()
        claimed = self._gate.claim_unpaused(lane, rows, _BATCH_BYTES, self._lease)
        self._cursors.record_claim(lane, len(claimed), monotonic() - began)
        return claimed

    def _unblock(self) -> None:
        first = self._first_settled if self._cursors.lane(self.target.id).due_since else 0
        if first is not None:
            self._store.unblock({self.target.id: first})
        self._may_unblock, self._first_settled = False, None

    def _job(self, delivery: ClaimedDelivery) -> Job | None:
        """Build the webhook request for a delivery.

        If its message is missing or cannot be decrypted, mark the delivery as dead or postpone it,
        and return None.
        """
        message, store = delivery.message, self._store
        if message is None:
            reason = "the message is no longer in the outbox"
            store.end(delivery, Status.DEAD, delivery.failures, reason)
        else:
            try:
                refuse_foreign(message)
                return Job(delivery, str(message.id), self._build(message))
            except TenantRefused as error:
                store.end(delivery, Status.DEAD, delivery.failures, str(error), error.cause)
            except (EncryptionError, UnknownTenant, ValueError, RecursionError) as error:
                self._unsendable(delivery, error)
        self.settled(delivery)
        return None

    def _unsendable(self, delivery: ClaimedDelivery, error: Exception) -> None:
        reason = f"the payload could not be read ({class_name(error)})"
        is_final = isinstance(error, DecryptionFailed | KeyDestroyed)
        if is_final or not isinstance(error, EncryptionError):
            self._store.end(delivery, Status.DEAD, delivery.failures, reason)
        else:  # This is not the endpoint's fault, so no attempt is counted.
            self._store.retry(delivery, KEY_WAIT, delivery.failures, reason)
        logger.error(
            "An event was not sent to webhook endpoint %d: %s.",
            self.target.id,
            reason,
            extra={"event": "webhook_unreadable", "endpoint_id": self.target.id},
        )
