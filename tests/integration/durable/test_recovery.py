"""What the application has withdrawn stays withdrawn, and what an operator brings back runs."""

from datetime import timedelta
from time import monotonic

import pytest
from django.utils import timezone

from django_outbox import Replace, Unique
from django_outbox.contrib.celery import cancel_task, send_with_key
from django_outbox.durable import revoking
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.stopping import stop
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse, hidden, to_the_end
from tests.integration.durable.recovering import DISCARD, REPLAY, RESTORE, TASK, pay
from tests.support.databases import on_every_database
from tests.support.durable_shop import booked, outcomes
from tests.support.stored_calls import run

__all__ = ["browse", "pay"]
pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture(params=["outbox", "delivery"])
def first(request, pay):
    """A call under a key that waits in one of the two tables."""
    result, _ = send_with_key(pay.s(1), Unique("order"))
    if request.param == "delivery":
        Relay().drain()
    return result


@pytest.fixture
def dead(durable, pay):
    """The first of two dead calls."""
    pay.is_down = True
    result, _ = pay.delay(1), pay.delay(2)
    durable.work()
    pay.is_down = False
    return result


def test_a_revoked_call_does_not_stand_in_for_a_new_one(durable, pay, first):
    first.revoke()
    assert send_with_key(pay.s(2), Unique("order"))[1].value == "new"
    durable.later()
    assert (booked(), first.state) == ([2], "REVOKED")


@pytest.mark.parametrize("withdraw", [lambda it: it.revoke(), lambda it: cancel_task(it.id)])
def test_a_task_id_that_differs_only_in_case_is_another_call(durable, pay, withdraw):
    lower = pay.apply_async([1], task_id="pay-a")
    pay.apply_async([2], task_id="pay-A")
    withdraw(lower)
    durable.later()
    assert booked() == [2]


def test_a_restored_call_has_no_error_and_can_be_cancelled(durable, pay, first):
    run(*DISCARD), run(*RESTORE)
    assert not any(each.objects.exclude(last_error="") for each in (OutboxMessage, Delivery))
    assert send_with_key(pay.s(2), Unique("order"))[1].value == "dropped"
    assert cancel_task(first.id)
    durable.later()
    assert booked() == []


def test_a_note_that_an_earlier_release_has_left_does_not_prevent_cancelling(first):
    OutboxMessage.objects.update(discard_reason="OPS-31")
    assert cancel_task(first.id)


@pytest.mark.parametrize("key", [Unique, Replace])
def test_a_discarded_call_is_not_restored_beside_its_successor(durable, pay, first, key):
    run(*DISCARD)
    send_with_key(pay.s(2), key("order"))
    run(*RESTORE)
    durable.later()
    assert booked() == [2]


def test_a_revoked_call_is_neither_restored_nor_replayed(durable, first):
    first.revoke()
    run(*DISCARD)
    said = run(*RESTORE) + run(*REPLAY, "--dry-run") + run(*REPLAY)
    assert not any(each in said for each in ("Requeued 1", "Would replay 1", "Replayed 1"))
    durable.later()
    assert booked() == []


@pytest.mark.parametrize("is_pruned", [False, True])
def test_a_forced_replay_runs_a_call_after_its_expiry(durable, pay, is_pruned):
    pay.apply_async([1], expires=-1)
    durable.work()
    for expected in ([1], [1, 1]):
        if is_pruned:
            Delivery.objects.all().delete()
        assert "Replayed 1 " in run(*REPLAY)
        durable.later()
        assert (booked(), outcomes()) == (expected, [("done", "")])


def test_a_call_whose_replay_is_discarded_has_still_succeeded(durable, pay):
    result = pay.delay(1)
    durable.work()
    run(*REPLAY)
    assert "Discarded 1 " in run(*DISCARD)
    assert not cancel_task(result.id)
    run(*RESTORE)
    durable.later()
    assert (booked(), outcomes()) == ([1], [("done", "")])


def test_the_page_of_a_stopped_replay_shows_the_success(durable, pay, browse):
    result = pay.delay(1)
    durable.work()
    run(*REPLAY)
    stop(result.id, by="ada")
    page = browse("view").get(f"{LIST}{OutboxMessage.objects.get().pk}/change/")
    assert "An earlier run has succeeded" in page.text


def test_an_earlier_stop_does_not_make_a_discard_final(durable, pay):
    result = pay.delay(1)
    Relay().drain()
    stop(result.id, by="ada")
    run("outbox_replay", "--consumer", "celery-tasks", "--force", "--id", result.id)
    run(*DISCARD), run(*RESTORE)
    durable.later()
    assert booked() == [1]


@pytest.mark.parametrize(
    "command", [("outbox_requeue", TASK), ("outbox_dead_letters", "--requeue", TASK), REPLAY]
)
def test_a_call_that_was_revoked_while_dead_runs_only_if_it_is_named(durable, dead, command):
    dead.revoke()
    for said in (run(*command, "--dry-run"), run(*command)):
        assert "revoked" in said
        assert " 1 call " in said or " 1 message " in said
    durable.later()
    assert booked() == [2]
    run(*command, f"--id={Delivery.objects.dead().get().message_id}")
    durable.later()
    assert booked() == [2, 1]


def test_a_discard_and_a_restore_do_not_undo_the_revoke_of_a_dead_call(durable, dead):
    dead.revoke()
    run(*DISCARD), run(*RESTORE)
    durable.later()
    assert booked() == [2]


@pytest.mark.parametrize(
    ("path", "form"),
    [
        ("act/requeue/", {"filters": "state=dead"}),
        (
            "deliveries/requeue/",
            {"kind": "task", "name": "shop.pay", "state": "dead", "everything": 1},
        ),
    ],
)
def test_the_admin_requeues_a_revoked_call_only_if_it_is_asked(durable, dead, browse, path, form):
    dead.revoke()
    client = browse("view", "requeue")
    for answer, expected in (({}, [2]), ({"with_revoked": 1}, [2, 1])):
        asked = client.post(LIST + path, form)
        assert (asked.context["preview"].number, asked.context["preview"].revoked) == (1, 1)
        assert 'type="checkbox" name="with_revoked"' in asked.text
        confirmed = hidden(asked) | {"reason": "why"} | answer
        to_the_end(client, client.post(LIST + path, confirmed, follow=True))
        durable.later()
        assert booked() == expected


@pytest.mark.parametrize("has_time", [True, False])
def test_a_revoke_that_a_worker_stores_late_spares_a_call_requeued_since(durable, dead, has_time):
    heard_at = monotonic()
    [sent_at] = revoking.revoke_stored(dead.id, terminate=False).values()
    run("outbox_requeue", TASK, f"--correlation-id={dead.id}")
    times = (sent_at, monotonic()) if has_time else (None, heard_at)
    revoking._revoke_heard([dead.id], *times, terminate=False)
    durable.later()
    assert booked() == [1]


def test_a_worker_stores_a_revoke_that_follows_the_requeue(durable, dead):
    run("outbox_requeue", TASK)
    Delivery.objects.update(requeued_at=timezone.now() - timedelta(minutes=1))
    revoking._revoke_heard([dead.id], None, monotonic(), terminate=False)
    durable.later()
    assert booked() == [2]


def test_a_revoked_call_that_is_dead_in_the_outbox_runs_only_if_it_is_named(durable, pay, browse):
    result, _ = pay.delay(1), pay.delay(2)
    OutboxMessage.objects.update(status="dead", attempts=1)
    [sent_at] = revoking.revoke_stored(result.id, terminate=False).values()
    asked = browse("view", "requeue").post(f"{LIST}act/requeue/", {"filters": "state=dead"})
    for said in (asked.text, run("outbox_requeue", "--all"), run("outbox_requeue", TASK)):
        assert "has revoked: 1." in said
    durable.later()
    assert booked() == [2]
    assert "Requeued 1 " in run("outbox_requeue", f"--correlation-id={result.id}")
    revoking._revoke_heard([result.id], sent_at, monotonic(), terminate=False)
    durable.later()
    assert booked() == [2, 1]


def test_a_restore_warns_of_the_calls_that_have_expired(durable, pay, browse):
    pay.apply_async([1], expires=-1)
    Relay().drain()
    pay.apply_async([2], expires=-1), pay.apply_async([3], expires=3600)
    run(*DISCARD)
    asked = browse("view", "requeue").post(f"{LIST}act/restore/", {"filters": "state=discarded"})
    for said in (asked.text, run(*RESTORE, "--dry-run"), run(*RESTORE)):
        assert "have expired: at least 2." in said
    durable.later()
    assert booked() == [3]


def test_a_replay_does_not_count_a_call_that_still_waits(pay):
    pay.delay(1)
    Relay().drain()
    for said in (run(*REPLAY, "--dry-run"), run(*REPLAY)):
        assert "unfinished" in said
        assert "Nothing to replay" in said


@pytest.mark.parametrize("command", [("outbox_requeue", TASK), REPLAY])
def test_a_named_call_that_is_interrupted_and_revoked_gets_both_warnings(dead, command):
    Delivery.objects.update(last_cause="crashed")
    dead.revoke()
    said = run(*command, f"--correlation-id={dead.id}")
    assert "you have named them" in said
    assert "may already have had their effect" in said


def test_a_restore_says_why_it_leaves_a_withdrawn_call(first):
    first.revoke()
    run(*DISCARD)
    assert "cannot be restored" in run(*RESTORE, f"--correlation-id={first.id}")


def test_the_page_of_a_call_shows_each_forced_replay(durable, dead, browse):
    for reason in ("after the failure", "after the success"):
        run(*REPLAY, f"--reason={reason}")
        durable.later()
    page = browse("view").get(f"{LIST}{OutboxMessage.objects.first().pk}/change/")
    assert all(f"Forced replay: after the {it}" in page.text for it in ("failure", "success"))
