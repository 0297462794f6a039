"""The code around a consumer task's handler neither loses an event nor repeats its effect."""

import pytest

from django_outbox.models import Delivery, ProcessedMessage
from tests.support.called import called
from tests.support.receiving import foreign
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["called", "workers"]


def event(where, **more):
    return foreign({"where": where, "name": "Lovelace", **more})


def test_errors_of_hooks_and_surrounding_transactions_neither_lose_nor_repeat_an_effect(
    called, redis_server
):
    called.conf.update(
        result_backend=redis_server.url, result_extended=True, task_track_started=True
    )
    worker = called.worker()
    ignored = event("ignored")
    succeeding = [
        ("clumsy", event("nowhere"), [1]),
        ("clumsy", event("before_start"), [2]),
        ("clumsy", event("before __call__"), [2]),
        ("clumsy", event("locked"), [2]),
        ("clumsy", event("around the mixin"), [1]),
        ("clumsy", event("after __call__"), [1]),
        ("clumsy", event("later", failures=1), [1, 2]),
        ("late", event("nowhere"), [1]),
        ("atomic", event("nowhere"), [1]),
        *[("atomic", event(how), [1, 2]) for how in ("raise", "retry", "roll back", "savepoint")],
    ]
    hopeless = [
        ("clumsy", event("later", failures=9), [1, 2]),
        ("meddling", event("swallow", failures=9), [1, 2]),
        ("meddling", event("replace", failures=9), [1, 2]),
    ]
    expected = [*succeeding, *hopeless, ("clumsy", ignored, [])]
    for task, message, _ in expected:
        called.call(message, task=f"ledger.{task}")
    ended = Delivery.objects.filter(status__in=["done", "dead"])
    called.wait(lambda: ended.count() == len(expected), "all have ended")
    assert worker.stop() == 0
    assert [called.attempts(each) for _, each, _ in expected] == [it for *_, it in expected]
    assert sorted(called.booked()) == sorted(str(each.id) for _, each, _ in succeeding)
    given_up = Delivery.objects.dead().values_list("message_id", flat=True)
    assert set(given_up) == {each.id for _, each, _ in hopeless}
    assert "its __call__() raised LookupError" in worker.text
    results = [redis_server.client.get(key) for key in redis_server.client.keys("celery-task-*")]
    assert "Lovelace" not in worker.text + str(results)


@pytest.mark.full
def test_an_outage_in_a_hook_counts_no_attempt(called, tmp_path):
    gate = tmp_path / "gate"
    message = event("query", file=str(gate))
    with called.worker_behind_proxies() as (worker, database, _):
        called.call(message, task="ledger.clumsy")
        called.diary.wait_for("preparing")
        database.refuse()
        gate.touch()
        worker.wait_for_line("OperationalError")
        database.accept()
        called.wait(called.booked, "it is handled")
    assert called.attempts(message) == [1]


@pytest.mark.full
def test_a_renamed_task_gets_the_messages_for_its_former_name(called):
    called.call(event("nowhere", failures=1), task="ledger.former")
    called.worker()
    wait_until(ProcessedMessage.objects.filter(consumer="ledger.former").exists, "it is handled")
