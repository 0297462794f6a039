"""The steps that are combined: what applications, operators, processes and time can do.

Each step does something to the product and tells the reference. ``do()`` then compares the two.
To add a step, write a method here, and let ``sequences.py`` choose it.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from itertools import count
from uuid import UUID

import django
from django.db import connections, transaction
from django.db.models import F
from django.utils import timezone

from django_outbox import Replace, cancel, enqueue, webhooks
from django_outbox.consumers.limits import SharedLimits
from django_outbox.consumers.registry import REACTION_SUFFIX, consumer_named
from django_outbox.deliveries.destinations import store_consumers, store_destinations
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message as Sent
from django_outbox.models import Delivery, Destination, Outage, OutboxMessage, Quota, Status
from django_outbox.operations.messages import changes
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import pause, resume
from django_outbox.operations.prune import prune
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.stopping import stop
from django_outbox.testing import make_message
from django_outbox.webhooks.outgoing.flow import flow_row
from tests.contract.model import loops
from tests.contract.model.loops import HOUR, LOOPS
from tests.contract.model.reference import (
    BROKER,
    CANCELLABLE,
    CONSUMER,
    DEAD,
    DISCARDED,
    DONE,
    ENDPOINT,
    OPEN,
    OUTBOX,
    SUCCEED,
    TASKS,
    Message,
    Reference,
)
from tests.contract.model.tables import Tables
from tests.support.limits import QUOTA_TIMES
from tests.support.origins import arrive
from tests.support.tables import empty_tables
from tests.support.threads import PATIENCE

HAS_TASKS = django.VERSION >= (6, 0)
#: Where the messages go, by the first word of their topic. Invoices go straight to a broker.
#: If the second word is "paid", a dead message blocks its aggregate.
DESTINATIONS = {
    "invoice": (),
    "account": (CONSUMER,),
    "stock": (CONSUMER, BROKER),
    "order": (CONSUMER, BROKER, ENDPOINT),
    "django-task": (TASKS,),
}
OWN_SOURCE = "/shop"
#: The services whose events are received. One has the same source as this project.
SENDERS = ("/billing", OWN_SOURCE)
TASK = "django-task.default.work"
_CANCELLATIONS = {"attempted": "too_late", "missing": "not_found"}


class Outbox:
    """Use it as a context manager, which drains everything and checks the result at the end."""

    def __init__(self, seen=None):
        empty_tables()
        self.seen = Counter() if seen is None else seen
        self.reference, self.tables, self.numbers = Reference(self.seen), Tables(), count(1)
        self.ids, self.processes, self.history = {}, {}, []
        self.arrived = {}
        """The received events, by their numbers."""
        self.open = None
        """What to tell the reference if the second connection's open transaction commits."""
        self.request = ThreadPoolExecutor(1)
        self.limit()
        store_consumers()
        store_destinations("publisher", {BROKER: ()})
        self.endpoint = webhooks.create_endpoint(
            owner="a", url="http://127.0.0.1:9/", topics=["order.#"], ordered=True
        )

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        try:
            if error is None:
                self.do("drain")
        finally:
            if self.open is not None:
                self.end_request(commits=False)
            self.request.submit(connections.close_all).result(PATIENCE)
            self.request.shutdown()

    def do(self, name, *arguments):
        """Make a step, and compare the tables with the reference."""
        shown = (getattr(each, "__name__", None) or repr(each) for each in arguments)
        self.history.append(f"{name}({', '.join(shown)})")
        self.seen[f"step: {name}"] += 1
        try:
            result = getattr(self, name)(*arguments)
            if name not in ("step", "run"):  # These have compared already.
                self.reference.compare(*self.tables.read())
        except Exception as error:
            error.add_note("\n  ".join(["The steps were:", *self.history]))
            raise
        return result

    # The application. Its actions return what to tell the reference after the commit.

    def limit(self, max_concurrency=None, max_rate=None):
        """Give the consumer and the task these options. This must be the first step."""
        limits, ledger = SharedLimits(max_concurrency, max_rate), consumer_named(CONSUMER)
        object.__setattr__(ledger, "_options", replace(ledger._options, limits=limits))
        if HAS_TASKS:
            function = loops.work.func
            function.django_outbox_options = replace(function.django_outbox_options, limits=limits)
        for place in (CONSUMER, TASKS):
            quota = self.reference.quotas[place]
            quota.max_concurrency, quota.has_rate = max_concurrency, bool(max_rate)

    def _enqueue(self, topic, aggregate=None, key=None, delay=None, expires=None):
        number, reference, family = next(self.numbers), self.reference, topic.partition(".")[0]
        name, options = key and topic, {"delay": delay} if delay else {}
        expected = key and reference.key_outcome(name, replaces=key is Replace)
        if topic == TASK:
            from django_outbox.django_tasks import enqueue_with_key, with_expiry

            work = with_expiry(loops.work, expires) if expires else loops.work
            delay = (
                None if key else delay
            )  # Unique may make it due as early as the one it replaces.
            work = work.using(run_after=timezone.now() + delay) if delay else work
            result, outcome = (
                enqueue_with_key(work, key(name), number, aggregate)
                if key
                else (work.enqueue(number, aggregate), None)
            )
            message_id = UUID(result.id)
        else:
            aggregate = aggregate and (family, aggregate)
            payload = {"account": "a", "n": number}
            row = enqueue(topic, payload, aggregate=aggregate, key=key and key(name), **options)
            message_id, outcome = row.message_id, row.key_outcome
        assert outcome == expected, f"the key's outcome is {outcome}, and not {expected}"
        self.seen[f"key: {outcome}"] += 1
        earlier = reference.latest_with_key.get(name)
        is_cancellable = reference.cancellability(earlier) in CANCELLABLE

        def committed():
            if outcome == "dropped":
                assert message_id == self.ids[earlier]
                reference.kept_waiting(earlier)
                return
            if is_cancellable:
                reference.cancelled(earlier)
            self.ids[number], self.tables.numbers[message_id] = message_id, number
            message = Message(topic, aggregate, DESTINATIONS[family], topic.endswith(".paid"))
            message.has_deadline = bool(expires)
            reference.enqueued(number, message, is_delayed=bool(delay), key=name)

        return committed

    def _cancel(self, number):
        state, result = self.reference.cancellability(number), cancel(self.ids[number])
        expected = _CANCELLATIONS.get(state, "cancelled")
        assert result == expected, f"cancel() returned {result} for {number}, which is {state}"
        self.seen[f"cancel: {state}"] += 1
        return lambda: state in CANCELLABLE and self.reference.cancelled(number)

    def receive(self, topic, aggregate, source):
        """Let the durable inbox store an event, whose aggregate has the same name as one of ours."""
        number, family = next(self.numbers), topic.partition(".")[0]
        payload = {"account": "a", "n": number}
        sent = make_message(topic, payload, aggregate=aggregate and (family, aggregate))
        self.arrived[number] = replace(sent, source=source)
        self.ids[number], self.tables.numbers[sent.id] = sent.id, number
        arrive(self.arrived[number])
        own = aggregate and (family, aggregate, source)
        message = Message(topic, own, (CONSUMER,), topic.endswith(".paid"), is_received=True)
        self.reference.received(number, message)

    def receive_again(self, number):
        """A duplicate of a stored event changes nothing."""
        arrive(self.arrived[number])

    def commit(self, action, *arguments):
        """Run the action "enqueue" or "cancel" in a transaction."""
        transaction.atomic(getattr(self, f"_{action}"))(*arguments)()

    def roll_back(self, action, *arguments):
        with suppress(ZeroDivisionError), transaction.atomic():
            getattr(self, f"_{action}")(*arguments)
            raise ZeroDivisionError

    def begin_request(self, action, *arguments):
        """Run the action on a second connection, which holds its locks until ``end_request()``."""

        def begin():
            self.atomic = transaction.atomic()
            self.atomic.__enter__()
            self.open = lambda: None
            self.open = getattr(self, f"_{action}")(*arguments)

        self.request.submit(begin).result(PATIENCE)

    def end_request(self, commits):
        def end():
            transaction.set_rollback(not commits)
            self.atomic.__exit__(None, None, None)

        committed, self.open = self.open, None
        self.request.submit(end).result(PATIENCE)
        if commits:
            committed()

    # Processes. ``which`` is the kind of a process and its number.

    def step(self, which, answer=lambda: SUCCEED):
        """Let the process make one step, and return whether it has found work."""
        if which not in self.processes:
            self.processes[which] = LOOPS[which[0]](self.reference, self.tables.numbers)
        process = self.processes[which]
        self.reference.has_locks = self.open is not None
        has_worked = process.step(answer)
        self.seen[f"process: {which[0]} {'works' if has_worked else 'is idle'}"] += 1
        self.reference.compare(*self.tables.read(), process)
        if not has_worked and self.open is None:
            for place in process.places:
                self.reference.idle(place)
        return has_worked

    def run(self, which, answer=lambda: SUCCEED):
        """Run the process until it is idle."""
        is_busy = all(self.step(which, answer) for _ in range(300))
        assert not is_busy, f"the {which[0]} never becomes idle"

    def crash(self, which):
        self.processes.pop(which, None)

    def pass_time(self):
        """Let an hour pass, which ends all leases, delays, deadlines and retention periods."""
        columns = {
            OutboxMessage: "available_at created_at published_at lease_expires_at",
            Delivery: "available_at created_at started_at finished_at lease_expires_at",
            Destination: "due_at not_before lease_expires_at",
            Outage: "since probe_at",
            Quota: QUOTA_TIMES,
        }
        for model, names in columns.items():
            model.objects.update(**{name: F(name) - HOUR for name in names.split()})
        for process in self.processes.values():
            process.time_has_passed()
        self.reference.time_passed()

    # Operators.

    def _paused(self, kind):
        return self.reference.paused_topics if kind == "topic" else self.reference.paused_consumers

    def pause(self, kind, name):
        pause(**{kind: name}, by="model", reason="test")
        self._paused(kind).add(name)

    def resume(self, kind, name):
        assert resume(**{kind: name}, by="model") == (name in self._paused(kind))
        self._paused(kind).discard(name)

    def pauses(self):
        return [
            (kind, name) for kind in ("topic", "consumer") for name in sorted(self._paused(kind))
        ]

    def requeue(self, place, number):
        if place == ENDPOINT:  # It gets all of its dead deliveries again.
            webhooks.replay_events(self.endpoint)
            for entry in [each for each in self.reference.at(place) if each.status == DEAD]:
                self.reference.requeued(entry)
        else:
            self._operate(changes.REQUEUE, place, number)
            self.reference.requeued(self.reference.entries[place, number])

    def discard(self, place, number):
        self._operate(changes.DISCARD, place, number)
        self.reference.discarded(self.reference.entries[place, number])

    def replay(self, place, number):
        self._operate(changes.REPLAY, place, number)
        self.reference.replayed(self.reference.entries[place, number])

    def _operate(self, action, place, number):
        if place == OUTBOX:
            # Accepting any order leads to more of the states in which deliveries must be moved.
            rows = OutboxMessage.objects.filter(message_id=self.ids[number])
            action.apply(rows, reason="test", out_of_order=True)
            return
        statuses = frozenset([Status.DEAD, Status.PENDING])
        selection = Selection(statuses=statuses, message_ids=(self.ids[number],))
        destinations = Destination.objects.filter(name=place)
        selected = SelectedDeliveries.matching(action, selection, destinations)
        selected.apply("test", lambda seen, changed: None)

    def change(self, name, place, number):
        """Call a method of ``Lifecycle`` itself. The front ends would filter the deliveries first."""
        reference = self.reference
        rule, *arguments = {
            "retry_now": [reference.retried],
            "requeue": [lambda entry: reference.reopened(entry, DEAD, DISCARDED)],
            "reset": [lambda entry: reference.reopened(entry, DEAD, DISCARDED, DONE)],
            "discard": [reference.discarded, "test"],
            "mark_dead": [reference.killed, "test"],
            "stop_blocking": [reference.stopped_blocking],
            "delete": [reference.deleted],
        }[name]
        rows = Delivery.objects.filter(message_id=self.ids[number], destination__name=place)
        getattr(store_for(), name)(rows, *arguments)
        rule(reference.entries[place, number])

    def replay_to(self, place, number):
        row = OutboxMessage.objects.get(message_id=self.ids[number])
        aggregate = {"aggregate_type": row.aggregate_type, "aggregate_id": row.aggregate_id}
        message = Sent(id=row.message_id, topic=row.topic, body="{}", **aggregate)
        deliver_again([message], Destination.objects.get(name=place).pk, "default")
        self.reference.delivered_again(self.reference.entries[place, number])

    def stop(self, place, number):
        outcome = stop(self.ids[number], by="model", consumer=place, timeout=0)
        expected = self.reference.stopped(self.reference.entries[place, number])
        assert outcome == expected, f"stop() returned {outcome}, and not {expected}"
        self.seen[f"stop: {outcome}"] += 1

    def prune(self):
        prune()
        self.reference.pruned(self.tables.read()[0].keys())

    # The end.

    def drain(self):
        """Once nothing fails or is paused, every entry must end, unless a dead one blocks it."""
        reference = self.reference
        for each in self.pauses():
            self.resume(*each)
        if self.open is not None:
            for name in LOOPS:
                self.run((name, 0))
            self.end_request(commits=True)

        def unfinished():
            entries = [each for each in reference.entries.values() if each.status == OPEN]
            return [str(each) for each in entries if not reference.earlier_than(each)]

        for _ in range(15 + 2 * len(reference.messages)):  # A rate lets one through at a time.
            if unfinished():
                self.pass_time()
                running = sorted({*self.processes, *((name, 0) for name in LOOPS)})
                for which in sorted(running, key=lambda which: which[0] != "relay"):
                    self.run(which)
        assert not unfinished(), f"{unfinished()} never ended"
        owed = Delivery.objects.filter(destination__name__endswith=REACTION_SUFFIX)
        for _ in range(3):
            if owed.exclude(status=DONE).exists():
                store_for().requeue(owed.dead())
                self.pass_time()
                self.run(("reactor", 0))
        reactions = self.tables.read()[-1]
        assert reactions == +reference.deaths, (
            f"{reactions} are the reactions to {reference.deaths}"
        )
        stats = collect_status(with_brokers=False)
        rows = [row for row in stats.flow if row.transport == "database"]
        rows = [row for row in rows if not row.name.endswith(REACTION_SUFFIX)]
        rows.append(flow_row(ENDPOINT, "default", timedelta(0)))
        assert {row.name for row in rows} == {CONSUMER, BROKER, ENDPOINT, *[TASKS] * HAS_TASKS}
        for row in rows:
            statuses = Counter(each.status for each in reference.at(row.name))
            shown = row.backlog.number + row.retrying.number, row.dead.number
            assert shown == (statuses[OPEN], statuses[DEAD]), f"the dashboard is wrong: {row}"
