"""Revokes and replays of chains, groups, chords and callbacks."""

import pytest
from celery import chord, group
from django.db import connection

from django_outbox.contrib.celery import cancel_task
from django_outbox.durable import steps
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse
from tests.integration.durable.recovering import DISCARD, REPLAY, RESTORE, TASK, pay
from tests.support.databases import on_every_database
from tests.support.durable_shop import booked
from tests.support.stored_calls import run, running

__all__ = ["browse", "pay"]
pytestmark = [pytest.mark.slow, on_every_database]
SHAPES = {
    "chain": lambda a, b, c: a | b | c,
    "group": lambda a, b, c: a | group(b, c),
    "links": lambda a, b, c: a.set(link=[b.set(link=[c])]),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_replay_of_all_steps_repeats_each_once(durable, pay, shape):
    SHAPES[shape](pay.si(1), pay.si(2), pay.si(3)).delay()
    durable.work()
    for said in (run(*REPLAY, "--dry-run"), run(*REPLAY)):
        assert "repeats them: 2." in said
        assert " 1 message " in said
    durable.later()
    assert sorted(booked()) == [1, 1, 2, 2, 3, 3]


def test_a_step_with_a_row_from_an_earlier_replay_is_repeated_once(durable, pay):
    last = (pay.si(1) | pay.si(2)).delay()
    durable.work()
    for each in (last.parent, last):
        run(*REPLAY, f"--correlation-id={each.id}")
        durable.later()
    assert booked() == [1, 2, 1, 2, 2]


@pytest.mark.parametrize("shape", SHAPES)
def test_a_replay_leaves_out_the_calls_before_an_unfinished_step(durable, pay, shape):
    ship = durable.task("shop.ship")(lambda: None)
    SHAPES[shape](pay.si(1), pay.si(2), ship.si().set(countdown=3600)).delay()
    durable.work()
    held = f"could run twice: {1 if shape == 'group' else 2}."
    assert held in run(*REPLAY, "--dry-run")
    run("outbox_discard", "--task=shop.ship", "--status=pending", "--reason=x")
    said = run(*REPLAY)
    assert held in said
    assert "  shop.ship " in said
    run("outbox_requeue", "--task=shop.ship", "--status=discarded")
    durable.later(), durable.later()
    assert booked().count(1) == 1
    assert "could run twice" not in run(*REPLAY, "--dry-run")


def test_a_replay_continues_a_chain_at_its_dead_step(durable, pay):
    (pay.si(1) | pay.si(2).set(countdown=3600) | pay.si(3)).delay()
    durable.work()
    pay.is_down = True
    durable.later()
    pay.is_down = False
    assert "could run twice: 1." in run(*REPLAY)
    durable.later()
    run("outbox_requeue", TASK)
    durable.later()
    assert booked() == [1, 2, 3]


def test_recovery_warns_that_the_body_of_a_chord_may_not_run(durable, pay, browse):
    pay.is_down = True
    chord([pay.si(1)], pay.si(2)).delay()
    (pay.si(3) | group(pay.si(4), pay.si(5)) | pay.si(6)).delay()
    (pay.si(7) | pay.si(8)).delay()
    durable.work()
    warning = "header of a chord: at least 2."
    for command in (REPLAY, ("outbox_requeue", TASK), ("outbox_dead_letters", "--requeue", TASK)):
        assert warning in run(*command, "--dry-run")
    of_task = {"kind": "task", "name": pay.name, "state": "dead", "everything": 1}
    ticked = {"_selected_action": list(OutboxMessage.objects.values_list("pk", flat=True))}
    for page, form in (("act", ticked), ("deliveries", of_task)):
        assert warning in browse("view", "requeue").post(f"{LIST}{page}/requeue/", form).text
    run("outbox_discard", TASK, "--reason=x")
    assert warning in run(*RESTORE)


def test_a_replay_warns_of_calls_that_a_selected_task_has_made(durable, pay):
    durable.task("shop.order")(lambda: pay.delay(1).id).delay()
    durable.work()
    assert "has made: 1." in run(*REPLAY, "--task=shop.order", "--dry-run")


@pytest.mark.parametrize("shape", SHAPES)
def test_a_step_that_is_revoked_behind_a_dead_call_does_not_run(durable, pay, shape):
    pay.is_down = True
    SHAPES[shape](pay.si(1), pay.si(2), pay.si(3).set(task_id="last")).delay()
    durable.work()
    pay.AsyncResult("last").revoke()
    pay.is_down = False
    run("outbox_requeue", TASK)
    durable.later()
    assert booked() == [1, 2]


def test_the_revoked_body_of_a_chord_does_not_run(durable, pay):
    body = chord([pay.si(1), pay.si(2)], pay.si(3)).delay()
    body.revoke()
    durable.work(), durable.later()
    assert (sorted(booked()), body.state) == ([1, 2], "REVOKED")


def test_a_step_stays_revoked_behind_a_restored_call(durable, pay):
    last = (pay.si(1) | pay.si(2)).delay()
    run(*DISCARD), last.revoke(), run(*RESTORE)
    durable.later()
    assert (booked(), last.state) == ([1], "REVOKED")


@pytest.mark.parametrize("withdraw", [lambda it: it.revoke(), lambda it: cancel_task(it.id)])
def test_a_replay_ends_at_a_withdrawn_step(durable, pay, withdraw):
    last = (pay.si(1) | pay.si(2) | pay.si(3).set(countdown=3600)).delay()
    durable.work()
    withdraw(last)
    durable.later()
    run(*REPLAY, f"--correlation-id={last.parent.parent.id}")
    durable.later(), durable.later()
    assert (booked(), last.state) == ([1, 2, 1, 2], "REVOKED")


@pytest.mark.parametrize("steps_done", [0, 1])
def test_a_finished_step_stays_revoked_behind_a_replayed_call(durable, pay, steps_done):
    last = (pay.si(1) | pay.si(2).set(countdown=3600) | pay.si(3)).delay()
    durable.work(), durable.later()
    run(*REPLAY, f"--correlation-id={last.parent.parent.id}")
    if steps_done:
        durable.later()
    assert booked() == [1, 2, 3, 1][: 3 + steps_done]
    last.revoke()
    durable.later(), durable.later()
    assert booked() == [1, 2, 3, 1, 2]


@pytest.mark.parametrize("is_pruned", [False, True])
def test_a_step_is_revoked_if_an_earlier_chain_has_used_its_id(durable, pay, is_pruned):
    earlier = (pay.si(1) | pay.si(2).set(task_id="last")).delay()
    durable.work()
    if is_pruned:
        OutboxMessage.objects.filter(correlation_id=earlier.parent.id).delete()
    (pay.si(3) | pay.si(4).set(task_id="last")).delay().revoke()
    durable.work(), durable.later()
    assert booked() == [1, 2, 3]


def test_a_revoke_warns_if_it_may_miss_a_step(pay, caplog, monkeypatch):
    last = (pay.si(1) | pay.si(2)).delay()
    Relay().drain()
    Delivery.objects.update(**running())
    last.revoke()
    assert "an earlier step is running" in caplog.text
    monkeypatch.setattr(steps, "SEARCHED", 0)
    pay.AsyncResult("unknown").revoke()
    assert ("too many calls" in caplog.text) == (connection.vendor != "postgresql")
