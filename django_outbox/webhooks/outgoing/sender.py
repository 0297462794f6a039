"""The loop that sends outgoing webhooks: it leases endpoints, claims deliveries and records
results.

Everything here runs in one thread and uses the database. The requests run in the thread of ``dispatch``.
"""

from __future__ import annotations

import os
import selectors
import socket
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from datetime import timedelta
from time import monotonic, sleep
from typing import Final

from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import SENDER, Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.history.figures import TOTAL
from django_outbox.consumers.history.recorder import count_attempts
from django_outbox.databases import outbox_alias, serving
from django_outbox.databases.claims import Lease
from django_outbox.databases.connecting import describe_database
from django_outbox.databases.errors import describe_error, is_transient
from django_outbox.databases.listening import WorkListener
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.models.paused import INTERVAL, PauseWatch
from django_outbox.runtime.liveness import Progress
from django_outbox.signals import notify, webhooks_attempted
from django_outbox.tenants import in_served_outbox
from django_outbox.transports.base import Stop
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.outgoing import health_events
from django_outbox.webhooks.outgoing.cursors import Cursors
from django_outbox.webhooks.outgoing.models import EndpointState
from django_outbox.webhooks.outgoing.results import Sent, record, record_missed, record_unreadable
from django_outbox.webhooks.outgoing.schedule import Schedule
from django_outbox.webhooks.outgoing.targets import read_targets

try:
    from django_outbox.webhooks.outgoing.client import tls_context
    from django_outbox.webhooks.outgoing.dispatch import RequestLoop
    from django_outbox.webhooks.outgoing.turns import KEY_WAIT, Turn
except ModuleNotFoundError as error:
    raise ImproperlyConfiguredOutbox(
        f"Sending webhooks needs aiohttp ({error}): pip install aiohttp."
    ) from error

logger = get_logger("django_outbox.webhooks")

#: The longest sleep, in seconds. A result is recorded, and a stop is noticed, within this time.
_TICK: Final = 0.25
#: Seconds between two checks of whether a leased endpoint was changed.
_WATCH: Final = 0.5
#: Seconds between two searches for due deliveries whose endpoint is not marked as due.
_SWEEP: Final = 30.0
#: If the sender is serving its maximum number of endpoints, it releases each one after this many
#: seconds, so that other endpoints are served too.
_FAIR_TURN: Final = 2.0
#: An endpoint that has to wait for longer than this many seconds is released.
_SHORT_WAIT: Final = 1.0
#: The most endpoints that are leased in one loop iteration.
_NEW_TURNS: Final = 50
#: How often a sender that runs only once tries to reconnect to the database. While it has leased
#: endpoints, it tries for about half a minute, because their results would otherwise be lost.
_PATIENCE: Final = 4
_PATIENCE_WITH_LEASES: Final = 12


class Sender:
    """Sends the webhooks of one database. Any number of senders can run at the same time.

    :param using: The database alias, by default the outbox's.
    :param on_turn: Called in each loop iteration, for example to update a liveness file.
    :raises ImproperlyConfiguredOutbox: If the settings are invalid, or the database cannot hold deliveries.
    """

    def __init__(
        self, using: str | None = None, *, on_turn: Callable[[], object] = lambda: None
    ) -> None:
        self.sent = 0
        """The number of requests whose result has been recorded."""
        self._settings, self._outbox = webhook_settings(), outbox_settings()
        self._store = store_for(using or outbox_alias())
        self._database, self._on_turn = self._store.database, on_turn
        self._schedule = Schedule(self._database.alias)
        # A request may start for this long after the lease was renewed, and still ends within the lease.
        self._slack = self._outbox.lease.total_seconds() / 4
        duration = timedelta(seconds=self._settings.timeout + self._slack)
        self._lease = Lease.new(duration, f"{socket.gethostname()}:{os.getpid()}")
        self._turns: dict[int, Turn] = {}
        self._locked_until: dict[int, float] = {}
        """When to look again at each disabled endpoint whose deliveries were locked, by its id."""
        self._unrecorded: list[Sent] = []
        self._pauses = PauseWatch(self._database.alias)
        self._gate = DeliveryGate(self._store, self._pauses)
        self._cursors = Cursors(self._store)
        self._look_at = self._watch_at = self._renew_at = self._sweep_at = 0.0
        self._poll = 0.0
        self._is_idle = self._until_empty = False
        self._outages = 0
        self._progress = Progress()
        self._activity = Activity(SENDER, [("", "")])
        try:
            tls_context(self._settings.ca_file)
        except OSError as error:
            raise ImproperlyConfiguredOutbox(
                f"OUTBOX_WEBHOOKS['CA_FILE'] is not a readable file of PEM certificates: {error}"
            ) from error
        health_events.register_event_types()

    def run(self, stop: Stop, *, until_empty: bool = False) -> None:
        """Send until ``stop`` is set, and then let the requests in flight end within ``SHUTDOWN_TIMEOUT``.

        A database outage is waited out. With ``until_empty``, return when no endpoint is due, and raise the
        database's error if an outage lasts for more than a few seconds.
        """
        self._until_empty, self._is_idle, self._look_at = until_empty, False, 0.0
        self._cursors.is_exact = until_empty
        if not until_empty:  # Otherwise the connection may be that of a request or a Celery task.
            self._database.notice_lost_server()
        with (
            self._progress.expected(),
            serving(self._database.alias),
            nullcontext() if until_empty else heartbeat(self._activity),
            closing(_Alarm(self._store.listener())) as self._alarm,
            closing(RequestLoop(self._settings, self._alarm.ring)) as self._request_loop,
        ):
            while not stop.is_set and not (until_empty and self._is_idle):
                if not self._step(is_stopping=False):
                    stop.wait(self._outage_pause)
            deadline = monotonic() + self._outbox.shutdown_timeout.total_seconds()
            while self._turns and monotonic() < deadline:
                if not self._step(is_stopping=True):
                    if not until_empty:
                        break
                    sleep(self._outage_pause)

    @property
    def _outage_pause(self) -> float:
        return min(0.1 * 2.0 ** min(self._outages, 10), self._slack / 3)

    def run_due(self, stop: Stop) -> int:
        """Send the webhooks that are due now, and return the number of requests that were made."""
        before = self.sent
        self.run(stop, until_empty=True)
        return self.sent - before

    def _step(self, *, is_stopping: bool) -> bool:
        """Run one loop iteration, including its sleep. Return False if the database is down."""
        self._progress.beat()
        self._on_turn()
        try:
            self._record()
            self._keep_leases()
            self._halt(everything=is_stopping or self._have_pauses_changed())
            self._refill(list(self._turns.values()))
            self._release()
            if not is_stopping:
                self._acquire()
            if self._outages:
                logger.info(
                    "The webhook sender has reconnected to the database.",
                    extra={"event": "webhook_database_back"},
                )
            self._outages = 0
            self._sleep(is_stopping)
        except DatabaseError as error:
            patience = _PATIENCE_WITH_LEASES if self._turns else _PATIENCE
            if not is_transient(error) or (self._until_empty and self._outages >= patience):
                raise
            if not self._outages:
                logger.warning(
                    "The webhook sender waits for the %s (%s).",
                    describe_database(self._database.alias),
                    describe_error(error),
                    extra={"event": "webhook_database_down"},
                )
            self._outages += 1
            self._database.connection.close()
        self._activity.set_connected(not self._outages)
        return not self._outages

    def _sleep(self, is_stopping: bool) -> None:
        is_done = self._until_empty and self._is_idle
        if is_done or any(turn.is_over for turn in self._turns.values()):
            return
        seconds = _TICK if is_stopping else min(self._look_at - monotonic(), _TICK)
        if (self._turns or not is_stopping) and self._alarm.sleep(seconds):
            self._look_at = 0.0

    def _record(self) -> None:
        results = self._request_loop.results
        self._unrecorded += [results.popleft() for _ in range(len(results))]
        # During a database outage the results stay here, so that nothing is sent again.
        while sent := self._unrecorded[:1000]:
            for each in sent:
                self._turns[each.target.id].is_unhealthy |= each.result.error is not None
            unhealthy = {pk for pk, turn in self._turns.items() if turn.is_unhealthy}
            attempts = record(self._store, sent, unhealthy)
            del self._unrecorded[:1000]
            self.sent += len(sent)
            failed = sum(each.result.error is not None for each in sent)
            count_attempts(TOTAL, handled=len(sent) - failed, failed=failed)
            for each in sent:
                turn = self._turns[each.target.id]
                turn.settled(each.delivery)
                self._activity.count("", "", each.result.error)
                turn.is_unhealthy = each.result.error is not None
                if turn.is_unhealthy:
                    self._watch_at = 0.0  # It may have been disabled.
            notify(webhooks_attempted, attempts=attempts)

    def _keep_leases(self) -> None:
        """Renew the leases on endpoints and deliveries, if it is time to do so.

        Also stop starting requests to endpoints that were changed, deleted or leased by another
        sender.
        """
        now = monotonic()
        is_renewing = now >= self._renew_at
        if not self._turns or not (is_renewing or now >= self._watch_at):
            return
        if is_renewing:
            self._schedule.extend(self._turns, self._lease)
            held = [each for turn in self._turns.values() for each in turn.held.values()]
            for chunk in chunks(held):
                self._store.extend(chunk, self._lease.seconds)
        revisions = self._schedule.revisions(self._turns, self._lease)
        for endpoint_id, turn in self._turns.items():
            if revisions.get(endpoint_id) != turn.target.revision:
                turn.channel.is_halted = True
            elif is_renewing:
                turn.channel.send_until = now + self._slack
        self._watch_at = now + _WATCH
        if is_renewing:
            self._renew_at = now + self._slack / 3

    def _have_pauses_changed(self) -> bool:
        """Return whether topics were paused or resumed, and make restored deliveries be found."""
        if not self._turns and monotonic() < self._look_at:
            return False
        before, paused = self._pauses.paused, self._pauses.current()
        has_changed = (before.topics, before.topic_pauses) != (paused.topics, paused.topic_pauses)
        has_restored = False
        while self._gate.catch_up():
            has_restored = True
        if has_changed or has_restored:
            self._look_at = self._sweep_at = 0.0
            self._cursors.forget()
        return has_changed

    def _halt(self, *, everything: bool) -> None:
        """Stop starting requests to some endpoints, and release their claimed but unsent deliveries.

        This applies to an endpoint that was changed, must wait after a failure or for its rate
        limit, or should make room for others. With ``everything``, it applies to all leased
        endpoints.
        """
        now, is_full = monotonic(), len(self._turns) >= self._settings.concurrency
        for turn in self._turns.values():
            if (
                everything
                or turn.channel.is_halted
                or turn.channel.not_before > now + _SHORT_WAIT
                or (is_full and now > turn.began_at + _FAIR_TURN)
            ):
                self._gate.give_up(turn.take_back())
        self._gate.release()

    def _refill(self, turns: list[Turn]) -> None:
        for turn in turns:
            turn.refill()
            if turn.channel.queue and len(turn.channel.tasks) < turn.channel.window:
                self._request_loop.start(turn.channel)

    def _release(self) -> None:
        now, shortest = monotonic(), self._outbox.poll_interval[0].total_seconds()
        # Deliveries that are due but cannot be claimed still have the lease of a sender that died.
        waits = {
            endpoint_id: turn.channel.not_before - now if turn.has_claimed else shortest
            for endpoint_id, turn in self._turns.items()
            if turn.is_over
        }
        if waits:
            revisions = {pk: self._turns[pk].target.revision for pk in waits}
            lanes = [each for each in map(self._cursors.lane, waits) if each.due_since]
            self._schedule.release(waits, self._lease, revisions, lanes)
            for endpoint_id in waits:
                self._request_loop.retire(self._turns.pop(endpoint_id).channel)
            self._look_at, self._poll = min(self._look_at, now + min(waits.values())), 0.0

    def _acquire(self) -> None:
        now = monotonic()
        if now < self._look_at:
            return
        if now >= self._sweep_at:
            self._database.refresh_connection()
            self._cursors.forget(self._schedule.sweep())
            self._sweep_at = now + _SWEEP
        self._database.require_primary()
        self._alarm.listen()
        with in_served_outbox():
            due, has_more = self._choose()
        shortest, longest = (each.total_seconds() for each in self._outbox.poll_interval)
        self._poll = shortest if due else min(max(2 * self._poll, shortest), longest)
        if self._pauses.paused.topic_pauses or self._gate.is_behind:
            self._poll = min(self._poll, INTERVAL)  # The end of a pause or a lock wakes nobody.
        self._look_at = 0.0 if has_more else now + self._poll
        self._is_idle = not due and not self._turns
        if due:
            self._begin(due)

    def _choose(self) -> tuple[list[int], bool]:
        """Return the ids of the due endpoints to lease next, and whether more of them may be due."""
        room = min(self._settings.concurrency - len(self._turns), _NEW_TURNS)
        if room <= 0:
            return [], False
        # Half of the sender is reserved for endpoints whose last request succeeded.
        failing = sum(turn.channel.failures > 0 for turn in self._turns.values())
        for_failing = self._settings.concurrency // 2 - failing
        now = monotonic()
        self._locked_until = {pk: until for pk, until in self._locked_until.items() if until > now}
        due = self._schedule.due().exclude(pk__in=[*self._turns, *self._locked_until])
        if for_failing <= 0:
            due = due.filter(failures=0)
        found, chosen = list(due.values_list("pk", "failures")[:room]), []
        for endpoint_id, failures in found:
            for_failing -= failures > 0
            if failures == 0 or for_failing >= 0:
                chosen.append(endpoint_id)
        return chosen, len(found) == room

    def _begin(self, ids: list[int]) -> None:
        """Lease these endpoints, and start sending to the active ones.

        An endpoint is released again if it is not active, or if its URL or secrets cannot be
        decrypted. Before a disabled endpoint is released, one batch of its deliveries is marked as
        dead.
        """
        leased_at, leased = monotonic(), self._schedule.acquire(ids, self._lease)
        targets, errors = read_targets(leased)
        waits = dict.fromkeys(errors, KEY_WAIT.total_seconds())
        if errors:
            record_unreadable(self._store, errors)
        for endpoint_id, error in errors.items():
            logger.error(
                "The URL or the secrets of webhook endpoint %d could not be decrypted (%s).",
                endpoint_id,
                class_name(error),
                extra={"event": "webhook_unreadable", "endpoint_id": endpoint_id},
            )
        if not self._turns:
            self._renew_at, self._watch_at = leased_at + self._slack / 3, leased_at + _WATCH
        turns = []
        for target in targets:
            if target.state == EndpointState.ACTIVE:
                turn = self._turns[target.id] = Turn(
                    self._store, self._gate, self._cursors, self._lease, target
                )
                turn.channel.send_until = leased_at + self._slack
                turns.append(turn)
                continue
            waits[target.id] = self._look_at = 0.0
            if target.state == EndpointState.DISABLED and not record_missed(self._store, target.id):
                self._locked_until[target.id] = monotonic() + INTERVAL
        self._refill(turns)
        if waits:
            self._schedule.release(waits, self._lease)


class _Alarm:
    """Lets the webhook sender sleep until its requests need attention or new deliveries are
    created.
    """

    def __init__(self, listener: WorkListener | None) -> None:
        self._listener = listener
        self._is_listening = False
        self._ear, self._bell = socket.socketpair()
        self._ear.setblocking(False)
        self._bell.setblocking(False)

    def ring(self) -> None:
        """End the current or the next sleep. Any thread may call this."""
        with suppress(BlockingIOError):
            self._bell.send(b"x")

    def listen(self) -> None:
        """Start listening for new deliveries, and discard earlier notifications.

        Call this before querying for due endpoints, so that no new delivery is missed.
        """
        self._is_listening = self._listener is not None and self._listener.prepare()

    def sleep(self, seconds: float) -> bool:
        """Sleep for at most this long. Return whether new deliveries were announced."""
        is_announced = False
        if self._listener is not None and self._is_listening:
            is_announced = self._listener.wait(seconds, self._ear.fileno())
        elif seconds > 0:
            with selectors.DefaultSelector() as selector:
                selector.register(self._ear, selectors.EVENT_READ)
                selector.select(seconds)
        with suppress(BlockingIOError):
            self._ear.recv(65536)
        return is_announced

    def close(self) -> None:
        """Close the sockets and the listener's connection."""
        self._ear.close()
        self._bell.close()
        if self._listener is not None:
            self._listener.close()
