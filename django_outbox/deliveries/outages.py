"""Hold back the deliveries of a consumer or a Django task while the service that it calls is down.

All workers share one ``Outage`` row, and lock it for every change. While it says that the service is down,
a claim keeps at most one delivery, the *probe*, and only when a probe is due. The others are postponed
without being started. consumers/outages.py has the rules.

Only the due times of the deliveries change, so surveys and wake-ups need not know
about outages. The price is that a postponed delivery waits for up to ten minutes if nobody ends the outage,
for example because ``outage_on`` was removed or the probes were cancelled. A requeue makes it due at once.

The destination is not postponed as a whole, because all Django tasks share one destination.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from django.db import connections
from django.db.models import QuerySet

from django_outbox.consumers import outages as rules
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.clock import as_moment, as_parameter, read_clock
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.lifecycle import ClaimedDelivery, concerned_by, may_be_probed
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.models import Delivery, Outage, Status

logger = get_logger("django_outbox.consumers")


#: How many probes are lined up. The later ones take over if the first is cancelled, or its worker dies.
_LINED_UP: Final = 3
#: A failure begins a new outage if nothing was tried for this long.
_FORGOTTEN: Final = timedelta(hours=1)


def is_down(outage: Outage) -> bool:
    """Return whether so many messages have failed in a row that the others are held back."""
    return outage.in_a_row >= rules.IN_A_ROW


class Services:
    """Applies ``outage_on`` to the deliveries of one claim.

    An argument named ``topic`` identifies a service. It is the result of ``Consumer.outage_topic()``.
    """

    def __init__(self, store: DeliveryStore, consumer: Consumer, destination_id: int) -> None:
        self._store = store
        self._consumer = consumer
        self._destination_id = destination_id
        self._seen: dict[str, Outage | None] = {}
        """The row of each service as it was before the current attempt, or None if it has none."""
        self._answers: dict[tuple[str, bool], rules.Requests] = {}
        """The requests of the answers that are not stored yet, by service and by whether it is a success."""
        self._failed: set[str] = set()
        """The services for which a handler of this claim has raised an exception of ``outage_on``."""
        self._probes: dict[int, str] = {}
        """The service of each probe that this claim has taken, by the id of its delivery."""

    def admit(self, gate: DeliveryGate, claimed: list[ClaimedDelivery]) -> list[ClaimedDelivery]:
        """Return the claimed deliveries that may be tried, and hold back the others.

        Unless one of them has ``outage_on``, this makes no query.
        """
        consumer = self._consumer
        if not consumer.outage_on and not consumer.has_outages_by_topic:
            return claimed
        by_topic = defaultdict[str, list[ClaimedDelivery]](list)
        for delivery in claimed:
            if delivery.message:
                by_topic[consumer.outage_topic(delivery.message)].append(delivery)
        for topic, own in by_topic.items():
            if not consumer.options_for(own[0].message).outage_on:
                continue
            outage = self._rows(topic).first()
            self._seen[topic] = outage
            if outage and is_down(outage):
                held = self._hold_all_but_probe(gate, topic, outage, own)
                claimed = [delivery for delivery in claimed if delivery not in held]
        return claimed

    def _hold_all_but_probe(
        self, gate: DeliveryGate, topic: str, outage: Outage, claimed: list[ClaimedDelivery]
    ) -> list[ClaimedDelivery]:
        """Hold back and return the deliveries of a service that is down, except one if a probe is due."""
        claimed = sorted(claimed, key=lambda delivery: delivery.was_attempted)
        probe, *others = claimed
        is_due = self._change(topic, self._take_probe)
        yields = is_due and self._should_yield(probe, outage)
        held = others if is_due and not yields else claimed
        gate.release(held)
        if yields:
            self._change(topic, partial(self._line_up, at_once=True))
            gate.has_parked = True
        elif is_due:
            self._probes[probe.id] = topic
        if self._change(topic, self._hold_back) > 0:
            gate.has_parked = True
        return held

    def give_back(self, released: list[ClaimedDelivery]) -> None:
        """Line up the next probe at once if one of these deliveries was a probe and has not run."""
        for delivery in released:
            if delivery.id in self._probes and not delivery.may_have_run:
                self._change(self._probes.pop(delivery.id), partial(self._line_up, at_once=True))

    def is_down(self, topic: str) -> bool:
        """Return whether the service was down when this claim last looked."""
        outage = self._seen.get(topic)
        return outage is not None and is_down(outage)

    def note_failure(
        self, delivery: ClaimedDelivery, topic: str, error: str, requests: rules.Requests
    ) -> timedelta | None:
        """Store a failure. Return for how long to postpone the delivery, or None if its attempt counts."""
        database = self._store.database
        own = Delivery.objects.using(database.alias).filter(
            pk=delivery.id, lease_token=delivery.token
        )

        def note(outage: Outage, now: datetime) -> timedelta | None:
            found = list(own.values_list("outage_failure", flat=True))
            if not found:
                return rules.SHORTEST_PAUSE  # The lease was lost.
            [previous] = found
            outage.failures += 1
            outage.needs_request |= requests.has_failed
            own.update(outage_failure=outage.failures)
            if previous and previous <= outage.cleared and not is_down(outage):
                return None
            if outage.since is None or now > self._moment(outage.probe_at) + _FORGOTTEN:
                outage.since = self._stored(now)
            if previous is None:  # Each message counts only once.
                outage.in_a_row += 1
            outage.error = error[:255]
            return self._pause(outage, now)

        self._failed.add(topic)
        self._store_answers(delivery)
        if not self._rows(topic).exists():
            with database.transaction():
                database.insert_missing([Outage(destination_id=self._destination_id, topic=topic)])
        return self._change(topic, note)

    def note_answer(self, topic: str, requests: rules.Requests, *, is_success: bool) -> None:
        """Note that a handler has succeeded, or has failed for another reason. ``settled()`` stores that."""
        self._answers[topic, is_success] = requests

    def settled(self, delivery: ClaimedDelivery) -> bool:
        """End the outage or line up the next probe, after the result of a delivery was stored.

        A probe that shows nothing about the service, such as a duplicate or an invalid message, is
        followed by the next one at once. Return whether the service is down.
        """
        if not (self._seen or self._answers):
            return False
        self._store_answers(delivery)
        topic = self._consumer.outage_topic(delivery.message) if delivery.message else ""
        if self.is_down(topic):
            self._change(topic, partial(self._line_up, at_once=topic not in self._failed))
        return self.is_down(topic)

    def _store_answers(self, latest: ClaimedDelivery) -> None:
        while self._answers:
            (topic, is_success), requests = self._answers.popitem()
            if topic not in self._seen:  # The task had not been imported when it was claimed.
                self._seen[topic] = self._rows(topic).first()
            seen = self._seen[topic]
            if seen is None:
                continue
            is_news = seen.since or (is_success and seen.failures > seen.cleared)
            if not is_news:
                continue
            has_requested = requests.has_succeeded or (requests.has_failed and not is_success)
            if not has_requested and self._needs_request(seen):
                continue
            if self._change(topic, partial(_clear, seen.failures) if is_success else _end):
                self._store.end_hold(concerned_by(seen), latest.id)

    def _needs_request(self, outage: Outage) -> bool:
        """Return whether requests have failed, and one of their deliveries can still try again."""
        failed = self._pending(outage).exclude(outage_failure=None)
        return outage.needs_request and failed.exists()

    def _should_yield(self, probe: ClaimedDelivery, outage: Outage) -> bool:
        """Return whether the probe has failed before, and a new delivery has come since its line-up."""
        pending = self._pending(outage)
        return (
            pending.filter(pk=probe.id).exclude(outage_failure=None).exists()
            and pending.filter(may_be_probed(), started_at=None, outage_failure=None).exists()
        )

    def _pending(self, outage: Outage) -> QuerySet[Delivery]:
        rows = Delivery.objects.using(self._store.database.alias)
        return rows.filter(concerned_by(outage), status=Status.PENDING)

    def _take_probe(self, outage: Outage, now: datetime) -> bool:
        is_due = now >= self._moment(outage.probe_at)
        if is_due:
            outage.probe_at = self._stored(now + rules.LONGEST_PAUSE)
        return is_due

    def _hold_back(self, outage: Outage, now: datetime) -> int:
        if not is_down(outage):  # Another worker has just ended the outage.
            return 0
        return self._store.hold_back(concerned_by(outage), self._moment(outage.probe_at) - now)

    def _line_up(self, outage: Outage, now: datetime, *, at_once: bool) -> None:
        if is_down(outage):
            pause = timedelta(0) if at_once else self._pause(outage, now)
            outage.probe_at = self._stored(now + pause)
            self._hold_back(outage, now)
            delays = [pause + n * rules.LONGEST_PAUSE for n in range(_LINED_UP)]
            self._store.line_up(concerned_by(outage), delays, outage.failures)

    def _pause(self, outage: Outage, now: datetime) -> timedelta:
        """Set the time of the next probe, and return the pause until then."""
        down_for = timedelta(0)
        if outage.since:
            down_for = now - self._moment(outage.since)
        pause = rules.pause_after(down_for)
        outage.probe_at = self._stored(now + pause)
        return pause

    def _change[T](self, topic: str, change: Callable[[Outage, datetime], T]) -> T:
        """Lock the service's row, call ``change`` with it and the database's time, and save it."""
        database = self._store.database

        def locked() -> tuple[bool, Outage, T]:
            with database.transaction():
                outage = self._rows(topic).select_for_update().get()
                before = dict(vars(outage))
                was_down = is_down(outage)
                result = change(outage, read_clock(database.alias))
                if vars(outage) != before:
                    outage.save(using=database.alias)
            return was_down, outage, result

        was_down, outage, result = database.retrying(locked)
        self._seen[topic] = outage
        if was_down != is_down(outage):
            _log(topic or self._consumer.name, self._consumer.name, outage)
        return result

    def _rows(self, topic: str) -> QuerySet[Outage]:
        rows = Outage.objects.using(self._store.database.alias)
        return rows.filter(destination_id=self._destination_id, topic=topic)

    def _moment(self, stored: datetime) -> datetime:
        return as_moment(stored, connections[self._store.database.alias])

    def _stored(self, time: datetime) -> Any:
        return as_parameter(time, connections[self._store.database.alias])


def _end(outage: Outage, _now: datetime) -> bool:
    """Note an answer of the service, and return whether it ends a hold."""
    was_down = is_down(outage)
    outage.in_a_row = 0
    outage.since = None
    return was_down


def _clear(seen: int, outage: Outage, now: datetime) -> bool:
    """Note the success of an attempt that began after ``seen`` failures. Return whether it ends a hold.

    Later failures are not cleared. Otherwise a slow request from before the outage would make the
    failures of healthy messages count as attempts.
    """
    outage.cleared = max(outage.cleared, seen)
    outage.needs_request = False
    return _end(outage, now)


def _log(name: str, consumer: str, outage: Outage) -> None:
    if is_down(outage):
        logger.warning(
            "%s waits, because several messages in a row have raised %s. It tries one now and then.",
            name,
            outage.error,
            extra={"event": "service_down", "consumer": consumer, "error": outage.error},
        )
    else:
        logger.warning(
            "%s continues, because its service has answered.",
            name,
            extra={"event": "service_back", "consumer": consumer},
        )
