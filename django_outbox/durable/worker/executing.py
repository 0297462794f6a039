"""What a worker's pool does for an offered call: claim it, run Celery's tracer, and store the outcome."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from threading import get_ident
from time import monotonic, sleep
from typing import Any, Final, NamedTuple

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.compat import is_pool_process
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.state import count_repeats, is_worker_or_beat
from django_outbox.causes import Cause
from django_outbox.consumers.policy import Failed
from django_outbox.databases.event_loops import uses_greenlets
from django_outbox.deliveries.leases import KeptLease, own_leases
from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.consumer import options_of_task
from django_outbox.durable.worker import claiming
from django_outbox.durable.worker.answers import Refusal
from django_outbox.durable.worker.attempt import DurableAttempt
from django_outbox.durable.worker.claiming import BRIEFLY, Offer
from django_outbox.durable.worker.outcomes import RunOutcome
from django_outbox.durable.worker.settling import Ended, may_pass
from django_outbox.exceptions import HandlerInterrupted, HandlerStopped
from django_outbox.foundation.logs import Traceback, class_name, forget_frames
from django_outbox.messages import Message
from django_outbox.observers import untraced
from django_outbox.runtime.isolation import own_context
from django_outbox.runtime.limits import running_in

_SOFT_LIMIT: Final = getattr(signal, "SIGUSR1", None)


class PoolReport(NamedTuple):
    """What the pool tells the worker's main process."""

    outcome: RunOutcome | None = None
    """It is None if the offer was refused, or if the outcome does not apply."""
    cause: Cause | None = None
    reason: str = ""
    seconds: float | None = None
    """For how long the task has run, or None if it was not called."""
    traced: Any = None
    """What Celery's tracer has returned for the main process, if anything."""
    refusal: Refusal | None = None
    """Why the call has not started."""
    is_lost: bool = False
    """Whether the task was called and its outcome cannot be stored, so that it counts as interrupted."""
    must_fail: bool = False
    """Whether the call was interrupted or revoked before, so that the main process must end it."""
    unsettled: tuple[ClaimedDelivery, Message, Ended] | None = None
    """What the keeper must store, because the database was unavailable at the end of the run."""
    concerns_others: bool = True
    """Whether this call or another one may now need an envelope."""

    @classmethod
    def of(cls, ended: Ended) -> PoolReport:
        """Return the report of a stored outcome."""
        reason = ended.result.reason if isinstance(ended.result, Failed) else ""
        return cls(ended.outcome, ended.cause, reason)


def run_offer(offer: Offer, *arguments: Any) -> PoolReport:
    """Run the call with the arguments that Celery has given to its pool, if the row allows that.

    An exception that ends the process is not caught. Only the main process knows its reason.
    """
    __traceback_hide__ = True
    name, _, fields = arguments[:3]
    if is_worker_or_beat():
        count_repeats()
    try:
        with untraced(), _without_soft_limit() as alarms:
            attempt = _claim_patiently(offer, starts=_may_start_with_claim(name, fields))
    except Exception as error:
        log_error("claimed", name, error)
        return PoolReport(refusal=_refusal_for(error))
    if isinstance(attempt, Refusal):
        return PoolReport(refusal=attempt)
    if isinstance(attempt, PoolReport):
        return attempt
    if alarms:  # The task would have no soft limit.
        return PoolReport(refusal=Refusal.DATABASE_DOWN)
    try:
        _keep_lease(offer)
        return own_context().run(_run, offer, attempt, arguments)
    except Exception as error:
        log_error("settled", name, error)
        if attempt.lease.delivery.must_not_repeat:
            return PoolReport(is_lost=True)
        return PoolReport(refusal=_refusal_for(error))
    finally:
        forget_frames(*attempt.errors)
        own_leases.drop(offer.token)


def _refusal_for(error: Exception) -> Refusal:
    return Refusal.DATABASE_DOWN if may_pass(error) else Refusal.ERROR


def _keep_lease(offer: Offer) -> None:
    """Renew the lease even without a keeper, and interrupt this thread if an operator stops the call."""
    thread = get_ident()
    gevent = sys.modules["gevent"] if uses_greenlets() else None
    kill = partial(gevent.kill, gevent.getcurrent(), HandlerInterrupted) if gevent else None

    def stop(ids: object) -> None:
        if (call := running_in(thread)) and call.messages[0].id == offer.message_id:
            call.on_interrupt = kill or call.on_interrupt
            call.time_out("because an operator stopped it", HandlerStopped())

    own_leases.keep(KeptLease(offer.outbox, offer.token, message_id=offer.message_id, on_stop=stop))


def _may_start_with_claim(name: str, fields: Mapping[str, Any]) -> bool:
    """Return whether nothing is known that must be checked between the claim and the start."""
    options = options_of_task(project_app().tasks.get(name))
    return not (options.limits or options.outage_on or fields.get("retries"))


def _claim_patiently(offer: Offer, *, starts: bool) -> DurableAttempt | Refusal | PoolReport:
    """Return the started attempt, or why there is none. The time limits are running, so wait only briefly."""
    began = monotonic()
    is_in_doubt = False
    while True:
        is_last = monotonic() > began + BRIEFLY.total_seconds()
        try:
            with offer.shared_connection():
                if is_in_doubt:
                    store_for(offer.outbox.database).undo_claim(offer.message_id, offer.token)
                claimed = _claim(offer, starts=starts)
            if is_last or claimed is not Refusal.NOT_YET:
                return claimed
        except DatabaseError:
            if is_last:
                raise
            is_in_doubt = True
        sleep(min(max(monotonic() - began, 0.01), 0.2))


def _claim(offer: Offer, *, starts: bool) -> DurableAttempt | Refusal | PoolReport:
    attempt = claiming.claim(offer, starts=starts)
    if isinstance(attempt, Refusal):
        return attempt
    if ended := attempt.review():
        if ended.outcome is RunOutcome.FAILED:
            claiming.release(offer, attempt.lease.delivery)
            return PoolReport(must_fail=True)
        return PoolReport.of(ended) if claiming.settle(attempt, ended) else PoolReport()
    return claiming.start(offer, attempt) or attempt


def _run(offer: Offer, attempt: DurableAttempt, arguments: Any) -> PoolReport:
    __traceback_hide__ = True
    attempt.lease.limiter.wait()
    began = monotonic()
    delivery = attempt.lease.delivery
    with offer.outbox.served():
        ended = attempt.run(arguments)
    seconds = monotonic() - began
    with untraced(), _without_soft_limit():
        report = _settle(offer, attempt, ended)
    options = attempt.task_options
    is_tied = delivery.ordering_key is not None or bool(options.limits or options.outage_on)
    concerns_others = is_tied or ended.outcome not in (RunOutcome.SUCCEEDED, RunOutcome.FAILED)
    return report._replace(seconds=seconds, traced=attempt.traced, concerns_others=concerns_others)


def _settle(offer: Offer, attempt: DurableAttempt, ended: Ended) -> PoolReport:
    """Store the outcome, or else leave it to the keeper, which can wait without a time limit."""
    __traceback_hide__ = True
    try:
        with offer.shared_connection():
            return PoolReport.of(ended) if claiming.settle(attempt, ended) else PoolReport()
    except Exception as error:
        if not may_pass(error):
            raise
    if isinstance(ended.result, Failed):  # These classes may be impossible to pickle.
        ended = replace(ended, result=replace(ended.result, exception=None, refused_because=None))
    return PoolReport.of(ended)._replace(unsettled=(attempt.lease.delivery, attempt.message, ended))


@contextmanager
def _without_soft_limit() -> Iterator[list[int]]:
    """Keep the pool from raising ``SoftTimeLimitExceeded`` in the block. Yield the signals that came.

    The soft time limit must not interrupt a call while it claims its row or stores its outcome.
    """
    alarms: list[int] = []
    if not (_SOFT_LIMIT and is_pool_process()):
        yield alarms
        return
    handler = signal.signal(_SOFT_LIMIT, lambda number, frame: alarms.append(number))
    try:
        yield alarms
    finally:
        signal.signal(_SOFT_LIMIT, handler)


def log_error(step: str, name: str, error: Exception) -> None:
    """Log that the claim or the outcome has failed for a call of the named task."""
    logger.warning(
        "A call of %s could not be %s (%s). It stays in the database.%s",
        name,
        step,
        class_name(error.__cause__ or error),
        "" if isinstance(error, DatabaseError) else Traceback(error),
        extra={"event": "call_not_handled", "task": name, "error": class_name(error)},
    )
