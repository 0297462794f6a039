"""Workers and callers of versions 0.6.0 and 0.7.0 beside those of the working tree, on the migrated tables."""

from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import transaction

from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery, OutboxMessage
from tests.support.children import python_path
from tests.support.databases import on_postgresql
from tests.support.previous_release import ROOT, shared_release
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry
from tests.transports import versions_app

__all__ = ["workers"]

#: The commit of version 0.6.0, in which one wake-up runs many calls.
OLD = "2e2aa74"
#: The commit of version 0.7.0, in which each call has its envelope.
WITH_ENVELOPES = "ec5b3b31"
#: The length of each sequence of effects that ``versions_app.traffic`` causes.
SEQUENCES = {"nested": 2, "chain": 3, "order": 3}


@pytest.fixture(scope="module")
def versions(request, tmp_path_factory):
    """The environment of a process, for each version."""
    folder = shared_release(tmp_path_factory, getattr(request, "param", OLD))
    return {"old": {"PYTHONPATH": python_path(folder, ROOT), "PYTHONSAFEPATH": "1"}, "new": {}}


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(
        versions_app, request, workers, outbox_settings, monkeypatch, DURABLE=["#"]
    )


def call(project, version, *arguments):
    caller = project.program(versions_app.__name__, *arguments, **version)
    assert caller.wait() == 0, caller.text


def effects():
    """Return the name of each effect and the version of its worker, in order."""
    return [tuple(each.account.split("@")) for each in LedgerEntry.objects.order_by("pk")]


def names():
    return [name for name, _ in effects()]


def traffic_of(caller):
    """Yield each sequence of effects that ``versions_app.traffic`` causes."""
    for kind in versions_app.KINDS:
        yield [f"{caller} {kind} countdown"]
        for what, length in SEQUENCES.items():
            yield [f"{caller} {kind} {what} {n}" for n in range(length)]


def has_ended(count):
    return len(effects()) >= count and not (
        OutboxMessage.objects.pending().exists() or Delivery.objects.open().exists()
    )


def tick_until(project, condition, what):
    """Do the work of beat, which version 0.6.0 needs."""
    wait_until(lambda: condition() or project.tick(), what, every=1, patience=120)


@pytest.mark.full
@pytest.mark.parametrize(
    ("callers", "runners", "project", "database"),
    [
        ("old", "new", "redis", "postgresql"),
        ("new", "old", "redis", "postgresql"),
        ("old+new", "old+new", "rabbitmq", "postgresql"),
        pytest.param("old+new", "old+new", "redis", "mysql", marks=pytest.mark.deep),
    ],
    indirect=["project", "database"],
)
def test_each_call_has_its_effect_once_and_in_order(project, versions, callers, runners):
    for runner in runners.split("+"):
        project.worker(**versions[runner])
    sequences = []
    for caller in callers.split("+"):
        call(project, versions[caller], "traffic")
        sequences += traffic_of(caller)
    count = sum(map(len, sequences))

    if "old" in runners:
        tick_until(project, lambda: has_ended(count), "the calls have ended")
    else:
        wait_until(lambda: has_ended(count), "the calls have ended", every=0.3)

    booked = names()
    assert [[name for name in booked if name in each] for each in sequences] == sequences
    assert len(booked) == Delivery.objects.done().count() == Delivery.objects.count() == count
    assert {version for _, version in effects()} <= set(runners.split("+"))
    for kind in versions_app.KINDS:  # Both callers use the same order keys.
        ordered = [name.split()[0] for name in booked if f"{kind} order" in name]
        assert ordered == sorted(ordered, key=callers.index)


@pytest.mark.full
@on_postgresql
def test_a_chain_and_an_order_pass_from_one_version_to_the_other_and_back(project, versions):
    for name, version in versions.items():
        project.worker("--queues", f"{project.queue},{name}", **version)
    queues = ["old", "new", "old"]

    call(project, versions["new"], "alternate", *queues)
    tick_until(project, lambda: has_ended(6), "the calls have ended")

    for what in ("chain", "order"):
        expected = [(f"{what} {n}", version) for n, version in enumerate(queues)]
        assert [each for each in effects() if each[0].startswith(what)] == expected


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("versions", [WITH_ENVELOPES], indirect=True)
def test_workers_of_both_versions_share_calls_and_events_without_beat(project, versions):
    for name, version in versions.items():
        project.worker("--queues", f"{project.queue},{name}", **version)
    sequences = [[f"{what} {n}" for n in range(3)] for what in ("chain", "order")]
    call(project, versions["new"], "alternate", "old", "new", "old")
    for name, version in versions.items():
        call(project, version, "everything")
        sequences += traffic_of(name)
        sequences += [[f"{name} to {to} {n}" for n in range(5)] for to in ("any", *versions)]
    count = sum(map(len, sequences))

    wait_until(lambda: has_ended(count), "the calls and events have ended", every=0.3)

    booked, runners = names(), dict(effects())
    assert [[name for name in booked if name in each] for each in sequences] == sequences
    assert len(booked) == Delivery.objects.done().count() == count
    crossing = ["chain 0", "chain 1", "order 0", "order 1", "new to old 0", "old to new 0"]
    assert [runners[each] for each in crossing] == ["old", "new"] * 3


def leave_calls_in_every_state(project, old):
    """Let an old worker run until calls are in every state, and kill it."""
    pause = ["outbox_pause", "--task=paused", "--reason=Upgrade"]
    worker = project.worker("--concurrency", "6", **old)
    assert project.program("django", *pause, **old).wait() == 0
    call(project, old, "settling")
    call(project, old, "hanging")

    def is_complete():
        return (
            len(list(project.workers.folder.glob("*.hangs"))) == 4
            and {it.status for it in Delivery.objects.all()} >= {"done", "dead", "blocked"}
            and Delivery.objects.filter(last_cause="service_down").exists()
            and due_in_an_hour(Delivery).exists()
        )

    tick_until(project, is_complete, "the calls are in their states")
    # The call in the outage keeps retrying. The lock keeps the kill from interrupting an attempt.
    idle = Delivery.objects.filter(last_cause="service_down", lease_token=None).select_for_update()
    with transaction.atomic(idle.db):
        wait_until(idle.first, "the call in the outage is between two attempts")
        worker.close()
    call(project, old, "unseen")


def due_in_an_hour(model):
    start, end = (DatabaseNow() + timedelta(minutes=each) for each in (30, 90))
    return model.objects.filter(available_at__gt=start, available_at__lt=end)


@pytest.mark.full
@on_postgresql
def test_a_new_worker_without_beat_runs_what_the_old_version_has_stored(
    project, versions, redis_server
):
    leave_calls_in_every_state(project, versions["old"])
    assert effects() == [("done", "old")]
    dead = OutboxMessage.objects.get(message_id=Delivery.objects.get(status="dead").message_id)
    redis_server.client.flushall()

    project.worker()
    due = {"done", "unseen", "limited", "outage", "late", "atomic", "alone"}
    due |= {"after late", "after atomic", "after alone"}
    wait_until(lambda: due <= set(names()), "the due calls have run", every=0.3, patience=120)
    assert sorted(names()) == sorted(due)

    call_command("outbox_resume", "--task=paused")
    call_command(
        "outbox_requeue", "--consumer=celery-tasks", f"--correlation-id={dead.correlation_id}"
    )
    for model in (OutboxMessage, Delivery):
        due_in_an_hour(model).update(available_at=DatabaseNow())
    due |= {"paused", "dead", "after dead", "countdown", "retrying", "after retrying", "blocked"}
    wait_until(lambda: has_ended(len(due)), "the other calls have run", every=0.3)

    assert sorted(names()) == sorted(due)
    assert names().index("retrying") < names().index("blocked")
    unfinished = Delivery.objects.exclude(status="done").values_list("topic", "last_cause")
    assert list(unfinished) == [("durable-task.plain", "crashed")]
