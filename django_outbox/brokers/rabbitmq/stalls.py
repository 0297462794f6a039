"""Remember which messages would reach a queue that accepts nothing, so that they are not sent again and again.

A publisher does not know the queues behind an exchange, so it groups messages by their *route*:
the exchange and the routing key. Such a queue either refuses messages or never confirms them. A *trial*
is one message that is sent to find out whether its route works again. Times are monotonic seconds.

An unconfirmed trial waits in the node and arrives when the queue is back, so a long trial notices
the recovery at once and makes few duplicates.

The circuit breaker would stop healthy queues too, and sending every retry would flood them with
duplicates.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Final
from uuid import UUID

from django_outbox.brokers.rabbitmq.confirms import PendingConfirms
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.causes import Cause
from django_outbox.publishers.base import Outcome, Receipt

#: An exchange and a routing key.
type Route = tuple[str, str]

#: The longest time between two trials of a route whose messages are refused.
_TRIAL_INTERVAL: Final = 5.0
#: A route is forgotten if it has had no trial for this long.
_FORGET_AFTER: Final = 600.0
#: The number of refused messages that are remembered for one route. Beyond that, all messages wait.
MOST_REFUSED: Final = 100_000
#: If a route's messages were not confirmed, a batch waits this many seconds for the trial's confirm.
#: The wait for the first trial starts when it has connected. That for a later one includes connecting.
_FIRST_TRIAL_WAIT, _LATER_TRIAL_WAIT = 2.0, 0.5
#: Seconds that the first trial waits in the background, and the limit up to which this doubles. A
#: trial can hang although its queue is back, but each further one is a duplicate.
_FIRST_TRIAL_TIMEOUT, _LONGEST_TRIAL_TIMEOUT = 5.0, 60.0
_SILENT: Final = "a queue of its topic confirms no messages, so it is probably down"


def route_of(message: Outgoing) -> Route:
    """Return the exchange and the routing key of the message."""
    return message.exchange, message.routing_key


@dataclass(slots=True)
class _Refusal:
    receipt: Receipt
    since: float
    tried_at: float
    ids: set[UUID] = field(default_factory=set)


class Refusals:
    """Tracks the messages that RabbitMQ has refused with a nack.

    The other queues of a refused message have accepted it, and would get a duplicate from each
    retry. So every message is sent once. After a refusal it waits, and only one message of its
    route is sent from time to time as a trial. When a trial is confirmed, the others follow.
    """

    def __init__(self) -> None:
        self._routes: dict[Route, _Refusal] = {}

    def split(
        self, messages: Sequence[Outgoing], now: float
    ) -> tuple[Sequence[Outgoing], list[Receipt]]:
        """Return the messages to send, and the receipts of those that must wait."""
        self._routes = {
            route: each
            for route, each in self._routes.items()
            if now < each.tried_at + _FORGET_AFTER
        }
        if not self._routes:
            return messages, []
        sendable, waiting = [], []
        for message in messages:
            refusal = self._refusal_of(message)
            if refusal is None:
                sendable.append(message)
            elif now >= refusal.tried_at + min(refusal.tried_at - refusal.since, _TRIAL_INTERVAL):
                refusal.tried_at = now
                sendable.append(message)
            else:
                waiting.append(replace(refusal.receipt, message_id=message.message_id))
        return sendable, waiting

    def record(self, messages: Sequence[Outgoing], receipts: Sequence[Receipt], now: float) -> None:
        """Record RabbitMQ's answers to the messages that were sent."""
        refused = {each.message_id: each for each in receipts if each.cause == Cause.NACKED}
        if not refused and not self._routes:
            return
        confirmed = {each.message_id for each in receipts if each.outcome is Outcome.CONFIRMED}
        for message in messages:
            # A new message proves nothing, because it may have gone to another partition.
            if message.message_id in confirmed and self._refusal_of(message):
                del self._routes[route_of(message)]
        for message in messages:
            if receipt := refused.get(message.message_id):
                refusal = self._routes.setdefault(route_of(message), _Refusal(receipt, now, now))
                refusal.ids.add(message.message_id)

    def _refusal_of(self, message: Outgoing) -> _Refusal | None:
        refusal = self._routes.get(route_of(message))
        if refusal and (message.message_id in refusal.ids or len(refusal.ids) >= MOST_REFUSED):
            return refusal
        return None


@dataclass(slots=True)
class _Silence:
    trial: PendingConfirms | None = None
    timeout: float = _FIRST_TRIAL_TIMEOUT

    @property
    def is_certain(self) -> bool:
        """Whether a trial has failed. Until then, the node or another route may have been at fault."""
        return self.timeout > _FIRST_TRIAL_TIMEOUT


class Stalls:
    """Decides which messages a publisher sends, and which it postpones. Any thread may use it.

    If a route's messages were not confirmed, all further ones wait, because each would hold up its
    batch. One trial message waits for its confirm in the background, and ends the wait when it is
    answered.
    """

    def __init__(self, start_trial: Callable[[PendingConfirms], None], to_connect: float) -> None:
        """``start_trial`` sends a batch in the background, and connects within ``to_connect`` seconds."""
        self._start_trial, self._to_connect = start_trial, to_connect
        self._lock = threading.Lock()
        self._refusals = Refusals()
        self._silences: dict[Route, _Silence] = {}

    def admit(self, messages: Sequence[Outgoing]) -> tuple[Sequence[Outgoing], list[Receipt]]:
        """Return the messages to send now, and the receipts of all others."""
        receipts = self._try_silent_routes(messages) if self._silences else []
        if known := {each.message_id for each in receipts}:
            messages = [each for each in messages if each.message_id not in known]
        with self._lock:
            sendable, refused = self._refusals.split(messages, monotonic())
        return sendable, receipts + refused

    def record(self, batch: PendingConfirms, receipts: Sequence[Receipt]) -> None:
        """Record the result of sending the admitted messages."""
        with self._lock:
            self._refusals.record(batch.messages, receipts, monotonic())
            for message in batch.unanswered:
                self._silences.setdefault(route_of(message), _Silence())

    def _try_silent_routes(self, messages: Sequence[Outgoing]) -> list[Receipt]:
        """Start the trials that are due, and return the receipts of the trials and the waiting messages."""
        started, awaited = [], []
        with self._lock:
            self._collect_trials()
            for route, first in {route_of(each): each for each in reversed(messages)}.items():
                if silence := self._silences.get(route):
                    if silence.trial is None:
                        trial = PendingConfirms([first], silence.timeout)
                        self._start_trial(trial)
                        silence.trial = trial
                        started.append(trial)
                    if not silence.is_certain:
                        awaited.append(silence.trial)
        until = monotonic() + _LATER_TRIAL_WAIT
        for trial in started:
            trial.wait(until - monotonic())
        for trial in awaited:
            trial.wait_until_age(_FIRST_TRIAL_WAIT, to_connect=self._to_connect)
        with self._lock:
            self._collect_trials()
            waiting = [each for each in messages if route_of(each) in self._silences]
        receipts = {
            each.message_id: Receipt(each.message_id, Outcome.POSTPONED, _SILENT, Cause.UNCONFIRMED)
            for each in waiting
        }
        receipts |= {each.message_id: each for trial in started for each in trial.receipts}
        return list(receipts.values())

    def _collect_trials(self) -> None:
        for route, silence in list(self._silences.items()):
            if silence.trial is None or not silence.trial.is_over:
                continue
            if silence.trial.unanswered:
                silence.trial = None
                silence.timeout = min(2 * silence.timeout, _LONGEST_TRIAL_TIMEOUT)
            else:  # Whatever else has happened, the next batch will find out quickly.
                del self._silences[route]
