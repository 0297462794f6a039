"""Random sequences of everything that touches a message, against the model in ``reference.py``.

By default, a few seeded sequences run. After you change how messages or deliveries work, run more::

    TEST_SEQUENCES=500 TEST_SEED=1 pytest -m slow tests/contract/model/test_model.py -k postgresql --timeout 0

A failure lists its steps, and the values of ``TEST_SEED`` and ``TEST_SEQUENCE`` that repeat it alone.
Pass ``-s`` to see how often each step and each situation has occurred.

To extend the model, add a rule to ``reference.py``, a step to ``machine.py`` and a move to ``sequences.py``.
Add a new state, or a new action of an operator, to ``operators.py``. Afterwards, run ``plant.py``.
"""

import os
from collections import Counter
from math import inf

import pytest

from django_outbox import Unique
from django_outbox.deliveries import dispatch, gate, source
from django_outbox.deliveries.lifecycle import Lifecycle
from django_outbox.models import OutboxMessage
from tests.contract.model.machine import HAS_TASKS, HOUR, TASK, Outbox
from tests.contract.model.project import project
from tests.contract.model.reference import (
    CONSUMER,
    EXACTLY_ONCE,
    FAIL,
    OUTBOX,
)
from tests.contract.model.sequences import SEED, SEQUENCES, THEMES, run_sequence
from tests.support.databases import on_databases, on_postgresql


@pytest.fixture(autouse=True)
def in_project(database, monkeypatch):
    with project(monkeypatch):
        yield


@pytest.mark.slow
@pytest.mark.timeout(900)
@on_databases(
    "postgresql", *(pytest.param(it, marks=pytest.mark.thorough) for it in ("mysql", "sqlite"))
)
def test_the_features_keep_their_promises_together():
    seen, only = Counter(), os.environ.get("TEST_SEQUENCE")
    for number in [int(only)] if only else range(SEQUENCES):
        run_sequence(SEED, number, seen)
    print(*(f"{times:6} {what}" for what, times in sorted(seen.items())), sep="\n")
    if not only and len(THEMES) <= SEQUENCES:
        situations = ("held back", "probed", "due after an outage", "an outage counts")
        limits = ("banned", "at its rate", "at its concurrency")
        situations += tuple(f"left because {each}" for each in limits)
        assert all(any(seen[f"{at}: {it}"] for at in EXACTLY_ONCE) for it in situations)


def test_a_crash_counts_no_attempt_after_the_replay_of_a_message_that_was_published_alone():
    with Outbox() as outbox:

        def crash_and_publish():
            outbox.do("step", ("relay", 0))
            outbox.do("crash", ("relay", 0))
            outbox.do("pass_time")
            outbox.do("run", ("relay", 0))

        outbox.do("commit", "enqueue", "invoice.placed")
        crash_and_publish()
        outbox.do("replay", OUTBOX, 1)
        crash_and_publish()
        assert OutboxMessage.objects.published().get().attempts == 1


def sender_starts_nothing(monkeypatch):
    start = gate.DeliveryGate.start

    def start_unless_webhook(self, deliveries, *, is_counted=True):
        return start(self, deliveries) if is_counted else deliveries

    monkeypatch.setattr(gate.DeliveryGate, "start", start_unless_webhook)


def locked_rows_count_as_restored(monkeypatch):
    restore, create = Lifecycle.restore, gate.DeliveryGate.__init__

    def without_search(self, *arguments):
        create(self, *arguments)
        self._searches_at = inf

    monkeypatch.setattr(gate.DeliveryGate, "__init__", without_search)
    monkeypatch.setattr(
        Lifecycle, "restore", lambda *arguments: restore(*arguments)._replace(is_complete=True)
    )


def claims_ignore_a_stop(monkeypatch):
    monkeypatch.setattr(source.DatabaseSource, "_end_stopped", lambda self, held: None)


def tasks_are_claimed_with_their_successors(monkeypatch):
    monkeypatch.setattr(dispatch.Lane, "runs_tasks", False)


def deadlines_ignore_the_first_start(monkeypatch):
    monkeypatch.setattr("django_outbox.django_tasks.expiring.delivery_of", lambda message_id: None)


def deadlines_are_ignored(monkeypatch):
    monkeypatch.setattr("django_outbox.django_tasks.expiring.deadline_of", lambda *arguments: None)


def tasks_share_a_lock(outbox):
    outbox.do("commit", "enqueue", TASK, "a")
    outbox.do("commit", "enqueue", TASK, "a")
    outbox.do("run", ("relay", 0))
    outbox.do("run", ("worker", 0))


def deadlines_pass_after_a_crash(outbox):
    outbox.do("commit", "enqueue", TASK, "a", None, None, HOUR / 2)
    outbox.do("commit", "enqueue", TASK, "a", None, None, HOUR / 2)
    outbox.do("run", ("relay", 0))
    outbox.do("step", ("worker", 0))
    outbox.do("step", ("worker", 0))
    outbox.do("crash", ("worker", 0))


def webhook_is_sent(outbox):
    outbox.do("commit", "enqueue", "order.placed")
    outbox.do("run", ("relay", 0))
    outbox.do("run", ("sender", 0))


def topic_is_resumed_during_a_request(outbox):
    outbox.do("commit", "enqueue", "order.placed", None, Unique)
    outbox.do("run", ("relay", 0))
    outbox.do("pause", "topic", "order.#")
    outbox.do("run", ("worker", 0))
    outbox.do("begin_request", "enqueue", "order.placed", None, Unique)


def stopped_handler_fails_by_itself(outbox):
    outbox.do("commit", "enqueue", "order.placed")
    outbox.do("run", ("relay", 0))
    outbox.do("step", ("worker", 0))
    outbox.do("step", ("worker", 0))
    outbox.do("stop", CONSUMER, 1)
    outbox.do("step", ("worker", 0), lambda: FAIL)


@on_postgresql
@pytest.mark.parametrize(
    ("fault", "sequence", "violation"),
    [
        (sender_starts_nothing, webhook_is_sent, "without having started"),
        (locked_rows_count_as_restored, topic_is_resumed_during_a_request, "was not claimed"),
        (claims_ignore_a_stop, stopped_handler_fails_by_itself, "although it is stopped"),
        *[
            (tasks_are_claimed_with_their_successors, tasks_share_a_lock, "shares its lock"),
            (deadlines_ignore_the_first_start, deadlines_pass_after_a_crash, "started in time"),
            (deadlines_are_ignored, deadlines_pass_after_a_crash, "missed its deadline"),
        ]
        * HAS_TASKS,
    ],
)
def test_the_reference_notices_a_fault_that_is_put_back(fault, sequence, violation, monkeypatch):
    with Outbox() as outbox:
        sequence(outbox)
    fault(monkeypatch)
    with pytest.raises(AssertionError, match=violation), Outbox() as outbox:
        sequence(outbox)
