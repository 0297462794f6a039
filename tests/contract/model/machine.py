"""The steps that Hypothesis combines: what applications, operators, processes and time can do."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from itertools import count

import django
from django.db import connection, connections, transaction
from django.db.models import F
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from django_outbox import Cancellation, KeyOutcome, Replace, Unique, cancel, enqueue, webhooks
from django_outbox.deliveries.destinations import store_consumers, store_destinations
from django_outbox.deliveries.lifecycle import State
from django_outbox.exceptions import StopRefused
from django_outbox.models import Delivery, Destination, OutboxMessage, Status
from django_outbox.operations.messages import changes
from django_outbox.operations.messages.deliveries import SelectedDeliveries
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import active_pauses, pause, resume
from django_outbox.operations.prune import prune
from django_outbox.operations.stopping import StopOutcome, stop
from django_outbox.webhooks.outgoing.flow import flow_row
from tests.conftest import empty_tables
from tests.contract.model import loops
from tests.contract.model.loops import FAIL, LOOPS, REJECT, SUCCEED
from tests.contract.model.reference import (
    BROKER,
    CONSUMER,
    ENDPOINT,
    EXACTLY_ONCE,
    TASKS,
    Reference,
)
from tests.support.threads import PATIENCE
from tests.testapp.models import LedgerEntry

HAS_TASKS = django.VERSION >= (6, 0)
TASK = "task"
HOUR = timedelta(hours=1)

topics = st.sampled_from(["order.placed", "order.paid", *[TASK] * HAS_TASKS])
aggregates = st.sampled_from([None, "a", "b"])
keys = st.sampled_from([Unique, Replace])
pauses = st.sampled_from(
    [
        {"topic": "order.placed"},
        {"topic": "order.#"},
        {"consumer": CONSUMER},
        *[{"topic": "django-task.#"}] * HAS_TASKS,
    ]
)
destinations = st.sampled_from([CONSUMER, BROKER, ENDPOINT, *[TASKS] * HAS_TASKS])
names = st.sampled_from(list(LOOPS))
processes = st.tuples(names, st.integers(0, 1))
answers = st.sampled_from([SUCCEED, SUCCEED, FAIL, REJECT])
#: Which of the recent messages, counted back from the newest.
recent = st.integers(0, 3)

#: Applications and operators wait for a lock, so they take their turn after it has ended.
unlocked = precondition(lambda self: self.open is None)


class Outbox(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        empty_tables()
        self.reference, self.numbers = Reference(), count(1)
        self.ids, self.latest_with_key = {}, {}
        self.open = None
        """What to tell the reference if the second connection's open transaction commits."""
        self.request = ThreadPoolExecutor(1)
        self.processes = {}
        store_consumers()
        store_destinations("publisher", {BROKER: ()})
        self.endpoint = webhooks.create_endpoint(
            owner="a", url="http://127.0.0.1:9/", topics=["#"], ordered=True
        )

    def teardown(self):
        try:
            if sys.exception() is None:  # Otherwise a step has failed, or Hypothesis has given up.
                self.drain_and_check()
        finally:
            if self.open is not None:
                self.end_request(commits=False)
            self.request.submit(connections.close_all).result(PATIENCE)
            self.request.shutdown()

    # The application. Its actions return what to tell the reference after the commit.

    def _enqueue(self, topic, aggregate=None, delay=None, key=None):
        number, keyed = next(self.numbers), key and key(f"{topic == TASK}")
        if topic == TASK:
            from django_outbox.django_tasks import enqueue_with_key

            aggregate, to = None, (TASKS,)
            result, outcome = (
                enqueue_with_key(loops.work, keyed, number)
                if key
                else (loops.work.enqueue(number), None)
            )
            message_id = result.id
        else:
            to, options = (CONSUMER, BROKER, ENDPOINT), {"delay": delay} if delay else {}
            row = enqueue(
                topic,
                {"account": "a", "n": number},
                aggregate=aggregate and ("order", aggregate),
                key=keyed,
                **options,
            )
            message_id, outcome = row.message_id, row.key_outcome

        def committed():
            if outcome is KeyOutcome.DROPPED:
                self.reference.dropped_in_favour_of(self.latest_with_key[keyed.name])
                return
            if outcome is KeyOutcome.REPLACED:
                self.reference.cancelled(self.latest_with_key[keyed.name])
            if keyed:
                self.latest_with_key[keyed.name] = number
            self.ids[number] = message_id
            self.reference.enqueued(number, to, aggregate)

        return committed

    def _cancel(self, back):
        number = self._recent(back)
        is_cancelled = number and cancel(self.ids[number]) is Cancellation.CANCELLED
        return lambda: is_cancelled and self.reference.cancelled(number)

    def _recent(self, back):
        return sorted(self.ids)[-1 - back % len(self.ids)] if self.ids else None

    @initialize(
        topic=topics,
        aggregate=aggregates,
        pausing=st.none() | pauses,
        runs=st.lists(names),
        holds=st.booleans(),
    )
    def begin(self, topic, aggregate, pausing, runs, holds):
        """Begin where features meet, because few random sequences would get there."""
        self.enqueue_keyed(topic, aggregate, Unique)
        self.run_until_idle("relay", SUCCEED)
        if pausing:
            self.pause(pausing)
        for name in dict.fromkeys(runs):
            self.run_until_idle(name, SUCCEED)
        if holds and connection.vendor != "sqlite":
            self.begin_request(topic, aggregate, Unique, 0)

    @unlocked
    @rule(topic=topics, aggregate=aggregates, times=st.integers(1, 3))
    def enqueue(self, topic, aggregate, times):
        for _ in range(times):
            transaction.atomic(self._enqueue)(topic, aggregate)()

    @unlocked
    @rule(key=st.none() | keys)
    def enqueue_delayed(self, key):
        transaction.atomic(self._enqueue)("order.placed", delay=HOUR / 2, key=key)()

    @unlocked
    @rule(topic=topics, aggregate=aggregates, key=keys)
    def enqueue_keyed(self, topic, aggregate, key):
        transaction.atomic(self._enqueue)(topic, aggregate, key=key)()

    @unlocked
    @rule(back=recent)
    def cancel(self, back):
        self._cancel(back)()

    # A second connection, which holds its locks until it commits or rolls back. On SQLite, nobody
    # else could write in the meantime.

    @precondition(lambda self: self.open is None and connection.vendor != "sqlite")
    @rule(topic=topics, aggregate=aggregates, key=st.none() | keys, back=recent)
    def begin_request(self, topic, aggregate, key, back):
        def begin():
            self.atomic = transaction.atomic()
            self.atomic.__enter__()
            return self._enqueue(topic, aggregate, key=key) if key else self._cancel(back)

        self.open = self.request.submit(begin).result(PATIENCE)

    @precondition(lambda self: self.open is not None)
    @rule(commits=st.booleans())
    def end_request(self, commits):
        def end():
            transaction.set_rollback(not commits)
            self.atomic.__exit__(None, None, None)

        committed, self.open = self.open, None
        self.request.submit(end).result(PATIENCE)
        if commits:
            committed()

    @precondition(lambda self: self.open is None and connection.vendor == "sqlite")
    @rule(topic=topics, aggregate=aggregates, key=keys)
    def roll_back(self, topic, aggregate, key):
        with suppress(ZeroDivisionError), transaction.atomic():
            self._enqueue(topic, aggregate, key=key)
            raise ZeroDivisionError

    # Processes. There are two of each kind.

    def _process(self, which):
        if which not in self.processes:
            self.processes[which] = LOOPS[which[0]](self.reference)
        return self.processes[which]

    @rule(which=processes, answer=answers, times=st.integers(1, 3))
    def step(self, which, answer, times):
        for _ in range(times):
            self._process(which).step(answer)

    @rule(name=names, answer=answers)
    def run_until_idle(self, name, answer):
        self._run(name, answer)

    def _run(self, name, answer, number=0):
        """Return whether the process has found any work."""
        process = self._process((name, number))
        steps = next(n for n in count() if not process.step(answer) or n > 1000)
        assert steps <= 1000, f"the {name} never becomes idle"
        return steps > 0

    @rule()
    def run_everything(self):
        for name in LOOPS:
            self.run_until_idle(name, SUCCEED)

    @rule(which=processes)
    def crash(self, which):
        self.processes.pop(which, None)

    @unlocked
    @rule()
    def pass_time(self):
        """Let an hour pass, which ends all leases, delays and retention periods."""
        columns = {
            OutboxMessage: "available_at created_at published_at lease_expires_at",
            Delivery: "available_at created_at finished_at lease_expires_at",
            Destination: "due_at not_before lease_expires_at",
        }
        for model, names in columns.items():
            model.objects.update(**{name: F(name) - HOUR for name in names.split()})
        for process in self.processes.values():
            process.time_has_passed()

    # Operators.

    @rule(what=pauses)
    def pause(self, what):
        pause(**what, by="model", reason="test")

    @rule()
    def resume(self):
        for each in active_pauses():
            resume(**{each.kind: each.name}, by="model")

    @unlocked
    @rule()
    def replay(self):
        published = OutboxMessage.objects.published().filter(topic__startswith="order.")
        numbers = [payload["n"] for payload in published.values_list("payload", flat=True)]
        changes.replay(published)
        for number in numbers:
            for destination in (CONSUMER, BROKER):
                self.reference.replayed(destination, number)

    @unlocked
    @rule(destination=destinations)
    def requeue(self, destination):
        if destination == ENDPOINT:
            webhooks.replay_events(self.endpoint)
        else:
            self._operate(changes.REQUEUE, destination)
        for number in self.ids:
            self.reference.requeued(destination, number)

    @unlocked
    @rule(destination=destinations.filter(lambda each: each != ENDPOINT), back=recent)
    def discard_delivery(self, destination, back):
        number = self._recent(back)
        if number and self._operate(changes.DISCARD, destination, self.ids[number]):
            self.reference.operator_discarded(destination, number)

    @unlocked
    @rule(back=recent)
    def discard_message(self, back):
        number = self._recent(back)
        rows = OutboxMessage.objects.filter(message_id=self.ids.get(number))
        if changes.discard(rows, reason="test").changed:
            self.reference.discarded |= {
                (each, number) for each in self.reference.messages[number].destinations
            }

    @unlocked
    @rule(back=recent, prefers_running=st.booleans())
    def stop(self, back, prefers_running):
        deliveries = Delivery.objects.filter(destination__name__in=EXACTLY_ONCE)
        running = set(
            deliveries.filter(State.STARTED.condition).values_list("message_id", flat=True)
        )
        numbers = [number for number, id_ in self.ids.items() if id_ in running]
        number = numbers[0] if numbers and prefers_running else self._recent(back)
        if not number:
            return
        destination = self.reference.messages[number].destinations[0]
        try:
            outcome = stop(self.ids[number], by="model", consumer=destination, timeout=0)
        except StopRefused:
            return
        if outcome is not StopOutcome.ALREADY_ENDED:
            self.reference.stopped(destination, number, is_running=number in numbers)
        if outcome not in (StopOutcome.ALREADY_ENDED, StopOutcome.REQUESTED):
            self.reference.told(destination, number, has_finished=outcome is StopOutcome.FINISHED)

    def _operate(self, action, destination, *ids):
        selection = Selection(statuses=frozenset([Status.DEAD, Status.PENDING]), message_ids=ids)
        selected = SelectedDeliveries(
            action, selection, Destination.objects.filter(name=destination)
        )
        return selected.apply("test", lambda changed: None).changed

    @unlocked
    @rule()
    def prune(self):
        prune()

    # The end.

    def drain_and_check(self):
        self.resume()
        if self.open is not None:
            self.run_everything()
            self.end_request(commits=True)
        for _ in range(10):
            self.pass_time()
            running = {*self.processes, *((name, 0) for name in LOOPS)}
            order = sorted(running, key=lambda which: (list(LOOPS).index(which[0]), which[1]))
            if not any([self._run(name, SUCCEED, number) for name, number in order]):  # noqa: C419 - all must run
                break
        for destination in EXACTLY_ONCE:
            entries = LedgerEntry.objects.filter(account=destination).order_by("id")
            self.reference.effects[destination] = list(entries.values_list("amount", flat=True))
        stats = collect_status(with_brokers=False)
        rows = [row for row in stats.flow if row.transport == "database"]
        rows.append(flow_row(ENDPOINT, "default", timedelta(0)))
        assert {row.name for row in rows} == {CONSUMER, BROKER, ENDPOINT, *[TASKS] * HAS_TASKS}
        self.reference.check(
            {row.name: (row.backlog.number + row.retrying.number, row.dead.number) for row in rows}
        )
        assert not OutboxMessage.objects.pending().exists()
        assert not Delivery.objects.open().exists()
