"""Only the mixin decides what happens to a message, whatever the code around it raises."""

from __future__ import annotations

import json

import pytest

from django_outbox.models import ProcessedMessage
from tests.support.celery_messages import call_of, send
from tests.support.dead_letters import QUICKLY_INTO_TABLE, dead
from tests.support.messages import received
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["workers"]


def event(where, failures=0):
    return received(body=json.dumps({"where": where, "failures": failures, "name": "Lovelace"}))


def test_errors_of_hooks_and_the_result_backend_neither_lose_nor_repeat_a_message(
    database, redis_server, workers
):
    redis_server.client.execute_command("ACL", "SETUSER", "results", "on", ">secret", "+@all")
    # This user may write no key.
    backend = redis_server.url.replace("//", "//results:secret@")
    conf = json.dumps({"result_backend": backend, "task_track_started": True})
    worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger", CHILD_CELERY=conf)
    hopeless = event("later", failures=9)
    expected = [
        (event("nowhere"), [1]),
        (event("before_start"), [2]),
        (event("before __call__"), [2]),
        (event("locked"), [2]),
        (event("ignored"), []),
        (event("around the mixin"), [1]),
        (event("after __call__"), [1]),
        (event("later", failures=1), [1, 2]),
        (hopeless, [1, 2]),
    ]
    send(redis_server.url, "ledger", *(call_of(each, "ledger.clumsy") for each, _ in expected))
    wait_until(lambda: LedgerEntry.objects.count() == 7 and dead.exists(), "all have ended")
    wait_until(lambda: not redis_server.client.exists("unacked", "ledger", "ledger.dead"), "idle")
    assert worker.stop() == 0
    for message, attempts in expected:
        assert [it["attempt"] for it in workers.diary.entries("handling", message.id)] == attempts
    assert [(row.message_id, row.cause) for row in dead.all()] == [(hopeless.id, "raised")]
    assert "the result backend raised" in worker.text
    assert "Lovelace" not in worker.text


@pytest.mark.full
def test_an_outage_in_a_hook_counts_no_attempt(database, redis_server, workers):
    address, message = database.connection.settings_dict, event("query")
    with TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as proxy:
        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger", database=through)
        proxy.refuse()
        send(redis_server.url, "ledger", call_of(message, "ledger.clumsy"))
        wait_until(lambda: worker.text.count("Postponed for") > 2, "it was postponed repeatedly")
        proxy.accept()
        wait_until(ProcessedMessage.objects.exists, "it is handled")
    assert [each["attempt"] for each in workers.diary.entries("handling")] == [1]


@pytest.mark.full
def test_a_renamed_task_gets_the_messages_for_its_former_name(database, redis_server, workers):
    send(redis_server.url, "ledger", call_of(event("nowhere", failures=1), "ledger.former"))
    workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger")
    wait_until(ProcessedMessage.objects.filter(consumer="ledger.former").exists, "it is handled")


@pytest.mark.full
def test_a_surrounding_call_cannot_change_the_decision(database, redis_server, workers):
    worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger")
    events = [event(how) for how in ("swallow", "finally", "retry", "repeat")]
    send(redis_server.url, "ledger", *(call_of(each, "ledger.meddling") for each in events))
    wait_until(lambda: dead.count() >= len(events), "all have ended")
    wait_until(lambda: not redis_server.client.exists("unacked", "ledger", "ledger.dead"), "idle")
    assert worker.stop() == 0
    for message in events:
        assert [it["attempt"] for it in workers.diary.entries("handling", message.id)] == [1, 2]
    assert sorted(row.message_id for row in dead.all()) == sorted(each.id for each in events)
    assert "its __call__() raised LookupError" in worker.text
    assert "Lovelace" not in worker.text


def test_extended_results_do_not_contain_the_payload(database, redis_server, workers):
    conf = {"result_backend": redis_server.url, "result_extended": True, "task_track_started": True}
    worker = workers.celery(
        QUICKLY_INTO_TABLE, redis_server.url, "ledger", CHILD_CELERY=json.dumps(conf)
    )
    events = [event("nowhere"), event("nowhere", failures=9)]
    send(redis_server.url, "ledger", *(call_of(each, "ledger.clumsy") for each in events))
    wait_until(lambda: LedgerEntry.objects.exists() and dead.exists(), "both have ended")
    assert worker.stop() == 0
    results = [json.loads(redis_server.client.get(f"celery-task-meta-{it.id}")) for it in events]
    assert [(it["status"], it["name"]) for it in results] == [
        ("SUCCESS", "ledger.clumsy"),
        ("FAILURE", "ledger.clumsy"),
    ]
    assert "Lovelace" not in str(results)


@pytest.mark.full
def test_an_error_of_a_base_class_after_the_commit_is_only_logged(database, redis_server, workers):
    worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger")
    send(redis_server.url, "ledger", call_of(event("nowhere"), "ledger.late"))
    wait_until(lambda: "its __call__() raised LookupError" in worker.text, "it is logged")
    assert worker.stop() == 0
    assert (LedgerEntry.objects.count(), dead.count()) == (1, 0)
    assert "will be retried" not in worker.text
    assert "Lovelace" not in worker.text


def test_an_event_is_retried_if_a_surrounding_transaction_rolls_back(
    database, redis_server, workers
):
    worker = workers.celery(QUICKLY_INTO_TABLE, redis_server.url, "ledger")
    undone = [(event(how), [1, 2]) for how in ("raise", "retry", "roll back", "savepoint")]
    expected = [(event("nowhere"), [1]), *undone]
    send(redis_server.url, "ledger", *(call_of(each, "ledger.atomic") for each, _ in expected))
    wait_until(lambda: LedgerEntry.objects.count() == 5, "all have taken effect")
    assert "Lovelace" not in worker.text
    for message, attempts in expected:
        assert [it["attempt"] for it in workers.diary.entries("handling", message.id)] == attempts
