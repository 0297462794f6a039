"""If Celery's main process and the stored call disagree, the stored call decides."""

import json
import time
from collections import defaultdict
from functools import partial
from uuid import uuid4

import pytest
from celery import chord
from kombu.transport.redis import Channel

from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.observed import fail_for, open_site, site, wait_until
from tests.support.stored_calls import run

__all__ = ["open_site", "site"]

pytestmark = on_postgresql
#: A call that expires after this many seconds starts in time, even on a busy machine.
EXPIRES = 8
SUCCESS = ("SUCCESS", 7)


def failures_reported(call):
    reports = ("storing FAILURE", "errback", "task_failure")
    return sorted(each["step"] for each in call.steps() if each["step"] in reports)


def is_dead_and_reported_once(call):
    call.plan("process", "began").send().wait_for_status("dead")
    call.wait_for("errback").wait_for("task_failure")
    assert (call.runs, call.result) == (1, ("FAILURE", "WorkerLostError"))
    call.requeue()
    call.wait_for_status("done")
    assert (call.runs, call.result) == (2, SUCCESS)
    assert failures_reported(call) == ["errback", "storing FAILURE", "task_failure"]


def completes_its_chord(task, step, runs, call):
    body, other = call.site.call(f"{call.id}.body"), call.site.call(f"{call.id}.other")
    members = [call.plan("process", step).signature(task, 1, books=True), other.signature(task, 2)]
    chord(members, body.signature(), app=call.site.app).delay()
    call.wait_for_status("done")
    assert (call.runs, call.effects, failures_reported(call)) == (runs, [0], [])
    body.wait_for_status("done")
    assert (call.result, body.result, body.runs) == (("SUCCESS", 1), ("SUCCESS", [1, 2]), 1)


def has_committed_and_does_not_fail(call):
    call.plan("process", "committed").send("atomic", {"books": True}).wait_for_status("done")
    assert (call.runs, call.effects, failures_reported(call)) == (1, [0], [])
    assert call.result in (SUCCESS, ("STARTED", None))


def test_a_lost_process_is_noticed_before_its_lease_ends_and_fails_only_a_dead_call(site):
    site.outbox = {**site.outbox, "LEASE": 600}
    site.worker("prefork", 3)
    scenarios = {
        "plain": is_dead_and_reported_once,
        "committed": has_committed_and_does_not_fail,
        "committed-chord": partial(completes_its_chord, "atomic", "committed", 1),
        "atomic": partial(completes_its_chord, "atomic", "booked", 2),
    }
    for task in ("late", "rejecting", "retrying"):
        scenarios[task] = partial(completes_its_chord, task, "began", 2)
    fail_for(site.run_together(scenarios)[1])


@pytest.mark.full
def test_an_outcome_is_stored_although_the_broker_is_lost_while_the_pool_reports_it(site):
    site.worker("prefork", 1, "--include", "tests.transports.disconnecting")
    call = site.call("reporting").hold().plan("database", "task_postrun")
    call.send(kwargs={"ending": "long error"}).wait_for("Request.on_accepted").wait_for("began")

    site.app.control.broadcast("disconnect_during_report", {"task_id": call.id})

    wait_until(lambda: "Connection to broker lost" in site.log, "the worker has lost its broker")
    call.wait_for("Request.on_failure").wait_for_status("dead")
    assert (call.runs, Delivery.objects.get().last_cause) == (1, "raised")
    site.call("next").send().wait_for_status("done")


class Messages:
    """Records what this process sends to Redis. Each scenario has a queue with the name of its call."""

    def __init__(self, monkeypatch):
        self._sent, put = defaultdict(list), Channel._put

        def record(channel, queue, message, **kwargs):
            self._sent[queue].append(json.dumps(message))
            put(channel, queue, message, **kwargs)

        monkeypatch.setattr(Channel, "_put", record)

    def duplicate(self, call):
        """Deliver the call's first message again, and wait until the worker has dealt with it."""
        wait_until(lambda: self._sent[call.id], "the caller has sent a message")
        message = json.loads(self._sent[call.id][0])
        message["properties"]["delivery_tag"] = str(uuid4())
        call.site.redis.lpush(call.id, json.dumps(message))
        for _ in range(2):  # The first one may overtake the duplicate in another process.
            call.site.call(uuid4().hex).send(queue=call.id).wait_for_status("done")

    def duplicate_changes_nothing(self, call):
        def state():
            steps = [each["step"] for each in call.steps()]
            own = [each for each in steps if not each.startswith(("task_received", "Request."))]
            return own, call.result, call.statuses

        before = state()
        self.duplicate(call)
        assert state() == before


def finish(call, status, **options):
    """Send the call, and wait until it is done or dead. The cause of a failure is then fixed."""
    if status == "dead":
        call.make_raise()
    call.send("late", queue=call.id, **options).wait_for("task_postrun").wait_for_status(status)
    call.file("broken").unlink(missing_ok=True)


def runs_after_a_requeue(call):
    call.requeue()
    call.wait_for_status("done")
    assert (call.runs, call.result) == (2, SUCCESS)


def is_duplicated_while_it_runs(messages, call):
    call.hold().send("late", queue=call.id).wait_for("began")
    messages.duplicate_changes_nothing(call)
    call.listed_as("active")
    call.revoke(terminate=True, signal="SIGKILL")
    call.wait_for("task_revoked")
    wait_until(lambda: call.statuses != ["waiting"], "the call has ended")
    messages.duplicate(call)
    assert (call.runs, call.steps("ended"), call.result[0]) == (1, [], "REVOKED")


def is_duplicated_after_its_end(status, messages, call):
    finish(call, status)
    messages.duplicate_changes_nothing(call)


def is_duplicated_after_a_retry(messages, call):
    call.send(kwargs={"retries": 1, "countdown": 3600}, queue=call.id).wait_for("task_postrun")
    messages.duplicate_changes_nothing(call)


def expires_after_its_end(status, messages, call):
    finish(call, status, expires=EXPIRES)
    time.sleep(EXPIRES)
    messages.duplicate_changes_nothing(call)
    if status == "dead":
        runs_after_a_requeue(call)


def is_revoked_after_its_end(status, messages, call):
    finish(call, status)
    call.revoke()
    messages.duplicate_changes_nothing(call)
    if status == "dead":
        runs_after_a_requeue(call)
    assert call.result == SUCCESS


def expires_before_its_start(messages, call):
    call.send(queue=call.id, countdown=1, expires=0.5).wait_for_result("REVOKED")
    wait_until(lambda: call.statuses != ["waiting"], "the refusal is stored")
    assert call.runs == 0


def cannot_be_decoded(messages, call):
    call.send(queue=call.id, serializer="pickle").wait_for_status("dead")
    assert call.runs == 0


def test_a_duplicate_an_expiry_or_a_revoke_harms_no_running_finished_or_requeued_call(
    site, monkeypatch
):
    messages = Messages(monkeypatch)
    scenarios = {
        "duplicate-running": is_duplicated_while_it_runs,
        "duplicate-retried": is_duplicated_after_a_retry,
        "expired-waiting": expires_before_its_start,
        "undecodable": cannot_be_decoded,
    }
    for status in ("done", "dead"):
        scenarios[f"duplicate-{status}"] = partial(is_duplicated_after_its_end, status)
        scenarios[f"expired-{status}"] = partial(expires_after_its_end, status)
        scenarios[f"revoked-{status}"] = partial(is_revoked_after_its_end, status)
    site.worker("prefork", 4, "--queues", ",".join(["celery", *scenarios]))
    site.call("warm-up").send().wait_for_status("done")
    _, failures = site.run_together({name: partial(it, messages) for name, it in scenarios.items()})
    fail_for(failures)


@pytest.mark.full
def test_a_worker_finds_lost_calls_without_beat_and_without_the_default_queue(site):
    calls = [site.call(f"call-{each}") for each in range(4)]
    site.worker("prefork", 1, "--queues", "mail", "--prefetch-multiplier", "1")
    calls[0].hold().send("late", queue="mail").wait_for("began")
    for call in calls[1:]:
        call.send(queue="mail")
    wait_until(lambda: site.redis.llen("mail") >= 3, "the calls are in the queue")
    site.redis.delete("mail")
    calls[0].release()
    site.settle()
    assert [(each.runs, each.statuses) for each in calls] == [(1, ["done"])] * 4


@pytest.mark.full
def test_a_call_that_is_revoked_with_a_soft_signal_cannot_be_restored(site):
    site.worker("prefork", 1)
    call = site.call("soft")
    call.hold().send().wait_for("began").listed_as("active")
    call.revoke(terminate=True, signal="SIGUSR1")
    stopped = Delivery.objects.discarded().filter(last_cause="stopped")
    wait_until(stopped.exists, "the call is stopped")
    assert "Nothing to requeue" in run(
        "outbox_requeue", "--consumer=celery-tasks", "--status=discarded", "--all"
    )
