"""One call in a worker's main process, between Celery's ``Request`` and the pool.

Celery would report a revoke, an expiry or a lost process at once. Here the keeper first claims the call,
so a duplicate changes no result. It stores the end only after Celery's report, so a crash cannot lose that.

The cost is that the end waits for Celery's main loop, which does not run while the broker is down. An
unfinished report counts as an attempt, so that an error callback cannot kill workers forever.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any, Final, Protocol
from uuid import UUID, uuid4

from billiard.einfo import ExceptionInfo
from celery.exceptions import TimeLimitExceeded

from django_outbox.brokers.celery.log import logger
from django_outbox.causes import Cause
from django_outbox.consumers.policy import UNKNOWN_CAUSES, Failed
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.leases import KeptLease
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable import compat
from django_outbox.durable.envelopes import Envelope, digest_of, send_envelope
from django_outbox.durable.revoking import is_without_signal, revoke_call
from django_outbox.durable.worker import claiming, failures
from django_outbox.durable.worker.answers import Refusal, answer
from django_outbox.durable.worker.attempt import DurableAttempt
from django_outbox.durable.worker.claiming import Offer
from django_outbox.durable.worker.executing import PoolReport, log_error, run_offer
from django_outbox.durable.worker.keeper import CallKeeper, JobSeries
from django_outbox.durable.worker.line import LONGEST_DELAY, Place
from django_outbox.durable.worker.missing import MissingCalls
from django_outbox.durable.worker.outcomes import RunOutcome
from django_outbox.durable.worker.prefetch import Share
from django_outbox.durable.worker.queues import Route
from django_outbox.durable.worker.recovery import Recovery
from django_outbox.durable.worker.request import (
    announce,
    error_in,
    log_unreported,
    reporting,
)
from django_outbox.durable.worker.settling import DISCARDING, Ended, may_pass
from django_outbox.durable.worker.unknown import UnknownTasks
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_CONSUMER

#: The seconds after which the keeper tries a locked row again.
_AGAIN: Final = 0.5


class Holder(Protocol):
    """What a held call needs of ``Reception``."""

    keeper: CallKeeper

    def add(self, held: HeldCall) -> None: ...

    def remove(self, held: HeldCall) -> None: ...

    def put_back(self, held: HeldCall) -> bool: ...

    def pass_slot_on(self, held: HeldCall) -> bool: ...

    def recovery(self, outbox: OutboxTable) -> Recovery: ...

    def missing(self, outbox: OutboxTable) -> MissingCalls: ...

    def unknown(self, outbox: OutboxTable) -> UnknownTasks: ...


class HeldCall:
    """An envelope that this worker has received, and Celery's request for its call."""

    task: Any = None
    request: Any = None
    """It refers to this object, so it is removed at the call's end."""
    is_ready = is_in_pool = is_accepted = False
    is_in_broker = True
    """Whether the broker has an envelope for it, which another worker gets if this one stops."""
    tries = 0
    """How often the pool could not claim it."""
    _is_acknowledged = _is_terminated = _has_ended = False

    def __init__(
        self, reception: Holder, outbox: OutboxTable, envelope: Envelope, ack: Callable[[], Any]
    ) -> None:
        self._reception = reception
        self._keeper = reception.keeper
        self._ack = ack
        self.envelope = envelope
        lane = (envelope.queue, envelope.niceness)
        digest = digest_of(envelope.payload) if envelope.payload else ""
        self.offer = Offer(outbox, UUID(envelope.id), *lane, digest, envelope.requeues, uuid4())
        self.due_since = monotonic() + max(envelope.eta - time(), 0.0)
        self.vouched_until = self.due_since + 0.1
        self.place = Place(None, Route(*lane), outbox.database)
        self._received_at = monotonic()
        self._einfo: Any = None
        self._timeout: float | None = None

    def renew(self, **fields: Any) -> None:
        """Replace the envelope's copy of the call with what the row says."""
        self.envelope = envelope = self.envelope._replace(**fields)
        self.offer = self.offer._replace(
            digest=digest_of(envelope.payload or {}), requeues=envelope.requeues
        )

    def next_try(self) -> HeldCall:
        """Return the same call with a new token, for a new request."""
        envelope = self.envelope._replace(eta=0.0)
        held = HeldCall(self._reception, self.offer.outbox, envelope, self.acknowledge)
        held._received_at = self._received_at
        held.is_in_broker = self.is_in_broker
        held.tries = self.tries + 1
        return held

    def pass_on(self) -> None:
        """Send an envelope for the call, so that another worker can run it."""
        send_envelope(self.offer.outbox, self.envelope, len(str(self.envelope.payload)))

    def covers(self, other: Envelope) -> bool:
        """Return whether another envelope for the same call is a duplicate. A retry or a requeue is not."""
        own = self.envelope
        is_newer = (other.requeues, other.attempts) > (own.requeues, own.attempts)
        return not is_newer and own.eta <= max(other.eta, time())

    def acknowledge(self, *args: object) -> None:
        """Acknowledge the envelope, unless that has been done.

        Do this last. After a reconnect, Celery also restores its prefetch limit here, which can raise.
        """
        if not self._is_acknowledged:
            self._is_acknowledged = True
            self.is_in_broker = False
            self._ack()

    def use_share(self, share: Share | None) -> None:
        """Note that the call was taken from its row, and frees this share in place of an envelope."""
        self.is_in_broker = False
        if share is None:
            self._received_at = -inf
        else:
            self._ack = share.free
            self._received_at = share.since

    def give_up_share(self) -> Share | None:
        """Leave the acknowledgement of the envelope to the next call, if it is still to be done."""
        if self._is_acknowledged or monotonic() > self._received_at + LONGEST_DELAY:
            return None
        self._is_acknowledged = True
        self.is_in_broker = False
        return Share(self._ack, self._received_at)

    # What Celery's request reports.

    def apply(self, pool: Any, args: Any, options: dict[str, Any]) -> Any:
        """Give the call to the pool, which claims it before it calls Celery's tracer."""
        __traceback_hide__ = True
        self.is_in_pool = True
        options |= {"accept_callback": self._on_accepted, "callback": self._on_result}
        options |= {"error_callback": self._on_error, "timeout_callback": self._on_timeout}
        return pool.apply_async(run_offer, args=(self.offer, *args), **options)

    def on_revoked(self, *, has_expired: bool) -> None:
        """Discard a call that Celery refuses to start."""
        ended = Ended(RunOutcome.FAILED, failures.EXPIRED if has_expired else failures.REVOKED)
        self._end_in_keeper(lambda attempt: attempt.review() or ended)

    def refuse(self, error: Exception) -> None:
        """Store that this worker cannot make a request of the call."""
        if self.task is None:
            answer(Refusal.UNKNOWN_TASK, self)
        else:
            self._end_in_keeper(lambda attempt: attempt.refuse(error))

    def on_terminate(self, send_signal: Callable[[], object]) -> None:
        """Let Celery send its signal. If there is none or the pool cannot, raise an exception in the task."""
        self._is_terminated = True
        if self._keeper.pool in ("thread", "solo") or is_without_signal.get():
            self._do(lambda: self._store.request_stop(self.offer.deliveries.running()))
        else:
            send_signal()

    # What the pool reports.

    def _on_accepted(self, pid: Any, time_accepted: Any) -> None:
        self.is_accepted = True
        self._reception.add(self)
        self._keep_lease()
        if self.request is not None:
            self.request.on_accepted(pid, time_accepted)

    def _on_result(self, report: Any) -> None:
        if not isinstance(report, PoolReport):
            # A thread has raised SystemExit, or a greenlet was killed.
            self._on_error(report if isinstance(report, ExceptionInfo) else None)
        elif report.unsettled:
            self._keeper.unsettled.add(self.offer.token)
            store = partial(self._store_for_pool, *report.unsettled)
            self._keeper.run_in_outbox(self.offer.outbox, store, on_failure=self.drop_lease)
            self._report(self.request, report)
        elif report.is_lost:
            self._on_error(None)
        elif report.must_fail:
            self._end_in_keeper(DurableAttempt.review)
        elif report.refusal:
            answer(report.refusal, self)
        else:
            self.drop_lease()
            if self._is_terminated and report.outcome not in (None, RunOutcome.SUCCEEDED):
                self._do(self._discard_revoked)
            self._report(self.request, report)

    def _discard_revoked(self) -> None:
        with self._store.database.atomic():
            revoke_call(self._store.database, self.offer.message_id)
            self._store.discard(self.offer.deliveries, failures.REVOKED.reason)
        self._store.unblock_after(self.offer.deliveries)

    def _on_error(self, einfo: Any) -> None:
        self._einfo = einfo
        is_timeout = einfo is not None and isinstance(error_in(einfo), TimeLimitExceeded)
        self._lose(failures.TIMED_OUT if is_timeout else failures.INTERRUPTED)

    def _on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft:
            self._timeout = timeout
            self._lose(failures.TIMED_OUT)
        elif self.request is not None:
            self.request.on_timeout(soft, timeout)

    def on_shutdown(self) -> None:
        """Settle the call if the pool has stopped without a report. A thread would still be running."""
        if self._keeper.pool != "thread":
            self._is_acknowledged = True  # The broker's connection is closed.
            self._lose(failures.INTERRUPTED)

    def on_worker_lost(self) -> None:
        """Settle a call that the keeper has taken from a dead worker, unless another has been quicker."""
        self.offer = self.offer._replace(digest="")
        self._end_in_keeper(
            lambda it: it.review() if it.lease.delivery.was_interrupted else None, is_next=True
        )

    def _lose(self, why: Failed) -> None:
        why = failures.REVOKED if self._is_terminated else why
        self.offer = self.offer._replace(digest="")  # The run may have changed the row.

        def decide(attempt: DurableAttempt) -> Ended | None:
            is_ended = attempt.lease.delivery.was_interrupted or self._is_terminated
            return attempt.lost(why) if is_ended else None

        self._end_in_keeper(decide)

    # The answers to a refusal.

    def drop(self) -> None:
        """Forget the envelope. If the call is still waiting, a keeper offers it when it may start."""
        self.drop_lease()
        self._report(self.request, PoolReport())

    def keep_place(self) -> None:
        """Undo a claim that may have committed, and try again before the calls that have arrived later."""
        if not self._is_terminated and self._reception.put_back(self):
            self._end(self.request)
        else:
            self.give_back()

    def give_back(self) -> None:
        """Undo a claim that may have committed, and let a keeper offer the call again."""
        self._end(self.request)
        self._keeper.run_in_outbox(self.offer.outbox, self._give_back, on_failure=self.drop_lease)
        self.acknowledge()

    def report_missing(self) -> None:
        """Forget the envelope, and name the call in the log and the status unless it was pruned."""
        self._do(lambda: self._reception.missing(self.offer.outbox).report(self.envelope))
        self.drop()

    def leave_to_others(self) -> None:
        """Pass the call on to a worker of its queue that has the task, or hold it until there is one."""
        self.drop_lease()
        self._end(self.request)
        if self.envelope.task_id:  # The broker does not limit how many of these wait in memory.
            self.envelope = self.envelope._replace(payload=None)
        self._do(lambda: self._reception.unknown(self.offer.outbox).add(self.offer, self.envelope))
        self.acknowledge()

    # The end.

    def _end(self, request: Any) -> None:
        self._has_ended = True
        self.request = None
        if request is not None:
            compat.forget(request)
        self._reception.remove(self)

    def _end_in_keeper(
        self, decide: Callable[[DurableAttempt], Ended | None], *, is_next: bool = False
    ) -> None:
        if not self._has_ended:
            self._end(request := self.request)
            settle = partial(self._settle, request, decide)
            self._endings.add(settle, on_failure=self.drop_lease, is_next=is_next)
            self.acknowledge()

    def _settle(
        self, request: Any, decide: Callable[[DurableAttempt], Ended | None]
    ) -> float | None:
        """Claim the call and store what ``decide`` returns. If that is None, leave the call to the next tick."""
        self.drop_lease()
        attempt = claiming.claim(self.offer)
        if attempt is Refusal.NOT_YET:
            return _AGAIN
        if isinstance(attempt, Refusal):
            self._keeper.in_main_loop(partial(answer, attempt, self))
        elif (ended := decide(attempt)) is None:
            claiming.release(self.offer, attempt.lease.delivery)
        elif request is None or ended.outcome is not RunOutcome.FAILED:
            self._store_end(request, attempt, ended)
        elif not attempt.may_be_reported:
            self._store_end(None, attempt, ended)
            log_unreported(request)
        elif self._store.begin_report(attempt.lease.delivery, stops=ended.cause is Cause.STOPPED):
            self._keep_lease()
            self._endings.pause()
            self._keeper.in_main_loop(partial(self._report_failure, request, attempt, ended))
        else:
            return _AGAIN
        return None

    def _report_failure(self, request: Any, attempt: DurableAttempt, ended: Ended) -> None:
        """Let Celery store the result and call the error callbacks. Then let the keeper store the end."""

        def finish() -> None:
            self.drop_lease()
            self._endings.resume()

        def store() -> None:
            self._store_end(None, attempt, ended)
            finish()

        try:
            self._tell_celery_in_tenant(request, PoolReport.of(ended))
        except BaseException:
            finish()  # The lease ends as it does after a crash.
            raise
        self._keeper.run_in_outbox(self.offer.outbox, store, on_failure=finish)

    def _store_end(self, request: Any, attempt: DurableAttempt, ended: Ended) -> None:
        if claiming.settle(attempt, ended):
            self._keeper.in_main_loop(partial(self._report, request, PoolReport.of(ended)))

    def _store_for_pool(
        self, delivery: ClaimedDelivery, message: Message, ended: Ended
    ) -> float | None:
        """Store the outcome of a run. If that can never work, the lease ends as it does after a crash."""
        __traceback_hide__ = True
        try:
            claiming.settle(claiming.attempt_of(self.offer, delivery, message), ended)
        except Exception as error:
            if may_pass(error):
                return _AGAIN
            log_error("settled", self.task.name, error)
        self.drop_lease()
        self._do(self.follow)
        return None

    def undo_claim(self) -> None:
        """Release the row if the pool's claim has committed. Call this in a job of the keeper."""
        self.drop_lease()
        self._store.undo_claim(self.offer.message_id, self.offer.token)

    def _give_back(self) -> None:
        self.undo_claim()
        claiming.withdraw(self.offer)
        self.follow()

    def _report(self, request: Any, report: PoolReport) -> None:
        """Tell Celery and the dashboard how the call has ended, and offer the calls that waited for that."""
        cause = report.cause
        # This comes first, because Celery's report would acknowledge the envelope.
        has_ticket = self._reception.pass_slot_on(self)
        if request is not None:
            self._tell_celery_in_tenant(request, report)
        self._end(request)
        task = self.envelope.task
        if report.outcome and cause not in (*DISCARDING, *UNKNOWN_CAUSES):
            self._keeper.count(self.offer.outbox, task, cause, report.reason, report.seconds)
        if (self.envelope.made_at or report.concerns_others) and not has_ticket:
            self._do(self.follow)
        self.acknowledge()

    def _tell_celery_in_tenant(self, request: Any, report: PoolReport) -> None:
        # The error callbacks of a lost call belong to its tenant.
        needs_tenant = self.offer.outbox.tenant and report.cause and not report.traced
        with reporting(request), self.offer.shared_connection() if needs_tenant else nullcontext():
            self._tell_celery(request, report)

    def _tell_celery(self, request: Any, report: PoolReport) -> None:
        if not report.traced and report.cause and report.cause not in DISCARDING:
            details = request.name, request.id, report.reason
            extra = {"event": "task_cut_short", "task": request.name}
            if report.outcome is RunOutcome.FAILED:
                logger.error("Task %s[%s] failed: %s", *details, extra=extra)
            else:
                logger.warning("Task %s[%s] will run again: %s", *details, extra=extra)
        if report.traced:
            request.on_success(report.traced)
        elif report.outcome is RunOutcome.FAILED and report.cause is Cause.TIMED_OUT:
            if self._einfo is not None:
                request.on_failure(self._einfo)
            if self._timeout is not None:
                request.on_timeout(False, self._timeout)
        elif report.outcome is RunOutcome.FAILED:
            announce(request, report.cause, has_run=report.seconds is not None, einfo=self._einfo)

    def follow(self) -> None:
        """Offer this call if it is still waiting, and its successors. Call this in a job of the keeper."""
        self._reception.recovery(self.offer.outbox).follow([self.offer.message_id])

    def _do(self, work: Callable[[], object]) -> None:
        def job() -> None:
            work()

        self._keeper.run_in_outbox(self.offer.outbox, job)

    def _keep_lease(self) -> None:
        offer = self.offer
        self._keeper.leases.keep(
            KeptLease(offer.outbox, offer.token, DURABLE_CONSUMER, offer.message_id)
        )

    def drop_lease(self) -> None:
        """Stop renewing the lease. If the call's end is not stored, the lease ends as it does after a crash.

        A job of the keeper that would call this must also have it as its ``on_failure``.
        """
        self._keeper.leases.drop(self.offer.token)
        self._keeper.unsettled.discard(self.offer.token)

    @property
    def _endings(self) -> JobSeries:
        return self._keeper.endings(self.offer.outbox)

    @property
    def _store(self) -> DeliveryStore:
        return store_for(self.offer.outbox.database)
