"""The same scenarios run with and without ``DURABLE``, and Celery must report the same about them."""

import json
import os
import signal
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import partial

import pytest
from celery import chord

from tests.support.celery_versions import can_spawn
from tests.support.databases import on_postgresql
from tests.support.observed import fail_for, open_site, stored_statuses, wait_until

__all__ = ["open_site"]

pytestmark = on_postgresql

#: A task begins within this many seconds, even on a busy machine.
TIME_LIMIT = 4
REQUEST_FIELDS = ("id", "name", "type", "args", "kwargs", "hostname", "acknowledged")
EVENT_FIELDS = ("type", "name", "args", "kwargs", "retries", "result", "terminated", "expired")
#: A duplicate message may repeat these steps. Celery itself stores a revocation more than once.
REPEATABLE = ("task_received", "Request.", "storing REVOKED")


def only(fields, entry):
    return {each: entry[each] for each in fields if each in entry}


@contextmanager
def monitor(app):
    """Collect the events of the block by task id, as Flower does."""
    events, is_listening = defaultdict(list), threading.Event()
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(
            connection, {"*": lambda it: events[it.get("uuid")].append(it)}
        )
        receiver.on_consume_ready = lambda *args, **kwargs: is_listening.set()
        listening = threading.Thread(target=receiver.capture, daemon=True)
        listening.start()
        try:
            wait_until(is_listening.is_set, "the monitor listens")
            catch_up(app, events, "first")
            yield events
            catch_up(app, events, "last")
        finally:
            receiver.should_stop = True
            listening.join()


def catch_up(app, events, name):
    with app.events.default_dispatcher() as dispatcher:
        wait_until(lambda: dispatcher.send("test", uuid=name) or events[name], "an event arrives")


def report_of(call, events):
    """Return a line for each signal, hook and event of the call, and for its result."""
    steps = [{**each, "pid": None} for each in call.steps()]
    lines = Counter()
    for each in steps:
        line = json.dumps({key: value for key, value in each.items() if value is not None})
        lines[line] = 1 if each["step"].startswith(REPEATABLE) else lines[line] + 1
    return {
        f"result {call.result}",
        *(f"{count} times {line}" for line, count in lines.items()),
        *(f"event {only(EVENT_FIELDS, each)}" for each in events[call.id]),
    }


def compare(open_site, observe):
    """Fail unless ``observe(site)`` returns the same dict for both sites, and no failures."""
    with open_site(is_durable=False) as site:
        expected, failures = observe(site)
        fail_for([f"without DURABLE, {each}" for each in failures])
        assert not stored_statuses()
    with open_site(is_durable=True) as site:
        seen, failures = observe(site)
        assert stored_statuses()
        for name in sorted(expected.keys() & seen.keys()):
            if seen[name] != expected[name]:
                failures.append(f"{name} differs:\n{difference(expected[name], seen[name])}")
        fail_for(failures)


def difference(expected, seen):
    if not isinstance(expected, set):
        expected, seen = {repr(expected)}, {repr(seen)}
    lines = [f"  only in Celery: {each}" for each in sorted(expected - seen)]
    return "\n".join([*lines, *(f"  only if durable: {each}" for each in sorted(seen - expected))])


# If a scenario returns nothing, the whole reports of its calls are compared. If those vary in Celery
# itself, it returns the part that does not.


def succeeds(call, task="plain"):
    call.send(task, headers={"shop": "north"}, time_limit=600).wait_for("task_postrun")


def has_a_shadow_name(call):
    call.send(shadow="other name", argsrepr="(hidden)").wait_for("task_postrun")


def fails(call):
    call.make_raise().send().wait_for("Request.on_failure")


def retries_at_once(call):
    call.send(kwargs={"retries": 2}).wait_for("task_postrun", 3)
    return [each["retries"] for each in call.steps("began")]


def retries_later(call):
    call.send(kwargs={"retries": 1, "countdown": 1}).wait_for("task_postrun", 2)


def uses_up_its_retries(call):
    call.send(kwargs={"retries": 9}, retries=3).wait_for("Request.on_failure")


def ends_with(ending, call):
    call.send(kwargs={"ending": ending}).wait_for("task_postrun", 2 if ending == "replace" else 1)


def has_a_countdown(call):
    call.send(countdown=1).wait_for("task_postrun")


def starts_a_chain(call):
    following = call.site.call(f"{call.id}.next")
    (call.signature("plain", 7) | following.signature()).delay()
    following.wait_for("task_postrun")


def ends_a_chord(call):
    members = [call.site.call(f"{call.id}.{each}").signature("plain", each) for each in (1, 2)]
    chord(members, call.signature(), app=call.site.app).delay()
    return call.wait_for("task_postrun").result


def has_expired(call):
    call.send(countdown=1, expires=0.5).wait_for("task_revoked")
    return revocation_of(call)


def was_revoked_before(call):
    call.revoke()
    call.send().wait_for("task_revoked")


def has_a_revoked_stamp(call):
    arguments = {"headers": {"batch": "old"}}
    control = call.site.app.control
    assert control.broadcast(
        "revoke_by_stamped_headers", arguments, reply=True, limit=1, timeout=60
    )
    signature = call.signature()
    signature.stamp(batch="old")
    signature.delay()
    call.wait_for("task_revoked")


def is_active(call, task="plain"):
    call.hold().send(task, {"retries": 0}).wait_for("began").wait_for("Request.on_accepted")
    entry = call.listed_as("active")
    state = call.result
    call.release()
    call.wait_for("task_postrun")
    wait_until(lambda: call.id not in call.site.inspect("active"), "it is no longer active")
    return only(REQUEST_FIELDS, entry), entry["worker_pid"] == call.steps("began")[0]["pid"], state


def is_scheduled(call):
    entry = call.send(countdown=120).listed_as("scheduled")
    return only(REQUEST_FIELDS, entry)


def is_terminated(name, call, task="plain"):
    call.hold().send(task).wait_for("began").listed_as("active")
    call.revoke(terminate=True, signal=name)
    call.wait_for("task_revoked")
    [began] = call.steps("began")
    if name == "SIGKILL" and not began["in_main"]:
        wait_until(lambda: not is_alive(began["pid"]), "the process has ended")
    else:
        call.wait_for("task_postrun")
    return revocation_of(call), call.steps("ended")


def is_interrupted_softly(call):
    call.hold().send().wait_for("began").listed_as("active")
    call.revoke(terminate=True, signal="SIGUSR1")
    return [each["error"] for each in call.wait_for("task_postrun").steps("on_failure")]


def exceeds_its_soft_limit(call):
    call.hold().send(soft_time_limit=TIME_LIMIT).wait_for("Request.on_failure")


def exceeds_its_hard_limit(call, task="plain", ending=""):
    if not ending:
        call.hold()
    call.send(task, {"ending": ending}, time_limit=TIME_LIMIT).wait_for("Request.on_timeout")
    call.wait_for("errback").wait_for_result("FAILURE")
    [began] = call.steps("began")
    wait_until(lambda: began["in_main"] or not is_alive(began["pid"]), "the process has ended")
    return call.result, only(("soft", "timeout", "in_main"), call.steps("Request.on_timeout")[0])


def loses_its_process(call):
    call.plan("process", "began").send().wait_for("task_failure")


def revocation_of(call):
    call.wait_for_result("REVOKED")
    fields = ("sender", "terminated", "signum", "expired", "in_main")
    return call.result, only(fields, call.steps("task_revoked")[0])


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


ON_EVERY_POOL = {
    "success": succeeds,
    "success-late": partial(succeeds, task="late"),
    "success-atomic": partial(succeeds, task="atomic"),
    "shadow": has_a_shadow_name,
    "failure": fails,
    "retry": retries_later,
    "retry-at-once": retries_at_once,
    "last-retry": uses_up_its_retries,
    **{each: partial(ends_with, each) for each in ("ignore", "reject", "replace")},
    "countdown": has_a_countdown,
    "chain": starts_a_chain,
    "chord": ends_a_chord,
    "expired": has_expired,
    "revoked": was_revoked_before,
    "revoked-stamp": has_a_revoked_stamp,
    "active": is_active,
    "active-late": partial(is_active, task="late"),
    "scheduled": is_scheduled,
}
#: Celery can neither terminate a thread nor limit its time.
EXCEPT_ON_THREADS = {
    "sigterm": partial(is_terminated, "SIGTERM"),
    "sigkill-late": partial(is_terminated, "SIGKILL", task="late"),
    "hard-limit": exceeds_its_hard_limit,
    "hard-limit-late": partial(exceeds_its_hard_limit, task="late"),
}
ON_PREFORK = {
    "lost": loses_its_process,
    "soft-limit": exceeds_its_soft_limit,
    "hard-limit-compiled": partial(exceeds_its_hard_limit, ending="compiled code"),
}
SCENARIOS = {
    "prefork": ON_PREFORK | EXCEPT_ON_THREADS | ON_EVERY_POOL,
    # Each spawned process loads the project, so only one scenario ends its process.
    "spawn": {"lost": loses_its_process} | ON_EVERY_POOL,
    "threads": ON_EVERY_POOL,
    "gevent": EXCEPT_ON_THREADS | ON_EVERY_POOL,
}
#: The process survives this signal, and billiard would report its later loss as a termination.
LAST_ON_PROCESSES = {"sigusr1": is_interrupted_softly}


@pytest.mark.full_except("prefork")
@pytest.mark.parametrize(
    "pool", ["prefork", pytest.param("spawn", marks=can_spawn), "threads", "gevent"]
)
def test_celery_reports_the_same_about_each_call(open_site, pool):
    def observe(site):
        with monitor(site.app) as events:
            site.worker(
                pool, {"prefork": 8, "spawn": 2}.get(pool, 30), "--prefetch-multiplier", "10"
            )
            site.call("warm-up").send().wait_for("task_postrun")
            seen, failures = site.run_together(SCENARIOS[pool])
            if pool in ("prefork", "spawn"):
                seen_last, failures_last = site.run_together(LAST_ON_PROCESSES)
                seen |= seen_last
                failures += failures_last
            if not failures:
                site.settle(except_for=["scheduled"])
                wait_until(lambda: not site.inspect("active"), "the worker is idle")
            site.call("final").send().wait_for("task_postrun")
            wait_until(lambda: len(events["final"]) > 1, "all events are sent")
        if pool == "threads":  # Celery itself loses some of the events that its threads send.
            for own in events.values():
                own[:] = [each for each in own if each["type"] in ("task-sent", "task-received")]
        for call in site.calls.values():
            scenario = call.id.partition(".")[0]
            if scenario in seen:
                is_whole = seen[scenario] is None
                seen[f"{call.id}: report"] = report_of(call, events) if is_whole else call.runs
        return seen, failures

    compare(open_site, observe)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_a_backlog_is_in_the_queue_and_a_warm_shutdown_leaves_it_there(open_site, pool):
    def observe(site):
        running, reserved, *others = [site.call(f"call-{each}") for each in range(12)]
        for call in [running.hold(), reserved, *others]:
            call.send()
        wait_until(lambda: site.queue_length() == 12, "the queue has a message for each call")
        worker = site.worker(pool, 1, "--prefetch-multiplier", "2")
        running.wait_for("began")
        seen = {"reserved": only(REQUEST_FIELDS, reserved.listed_as("reserved"))}
        seen["active"] = list(site.inspect("active"))
        # The worker prefetches one or two, and may add a message to find out whether any are lost.
        wait_until(lambda: 9 <= site.queue_length() <= 11, "the other calls are in the queue")
        worker.signal(signal.SIGTERM)
        worker.wait_for_line("Warm shutdown")
        running.release()
        seen["exit code"] = worker.wait()
        # Except on prefork, Celery may still start the calls that it has given to its pool.
        unstarted = [reserved, *others] if pool == "prefork" else others[2:]
        seen["started during the shutdown"] = [each.id for each in unstarted if each.runs]
        seen["result of the running call"] = running.result
        site.worker("prefork", 1)
        for call in unstarted:
            call.wait_for_result("SUCCESS")
        site.settle()
        assert all(each == ["done"] for each in stored_statuses().values())
        seen["repeated"] = [each.id for each in site.calls.values() if each.runs > 1]
        return seen, []

    compare(open_site, observe)


@pytest.mark.full
@pytest.mark.parametrize("limit", ["--max-tasks-per-child", "--max-memory-per-child"])
def test_a_process_is_replaced_at_its_limit(open_site, limit):
    def observe(site):
        calls = [site.call(f"call-{each}").send() for each in range(2)]
        site.worker("prefork", 1, limit, "1")
        pids = {each.wait_for("task_postrun").steps("began")[0]["pid"] for each in calls}
        site.settle()
        return {"processes": len(pids), "calls": [(each.runs, each.result) for each in calls]}, []

    compare(open_site, observe)
