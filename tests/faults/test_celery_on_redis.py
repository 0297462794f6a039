"""Consumer tasks on a broker that has neither confirms nor dead letters: the publisher and a real worker."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import redis
from celery import Celery

from django_outbox.databases import Database
from django_outbox.models import ProcessedMessage
from django_outbox.publishers.base import Outcome
from django_outbox.publishers.celery import CeleryPublisher
from tests.support.celery_messages import call_of, send
from tests.support.messages import received
from tests.support.publishing import outcomes
from tests.support.redis_server import RedisServer
from tests.support.threads import wait_until
from tests.support.workers import Workers, workers
from tests.testapp.models import Balance, LedgerEntry

__all__ = ["workers"]


@pytest.fixture
def redis_url(redis_server):
    return redis_server.url


def test_an_event_takes_effect_once_and_a_task_that_raises_is_tried_again(
    database: Database, redis_url: str, workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    Balance.objects.create(account="sales")
    queue = f"ledger.{uuid4().hex[:8]}"
    app = Celery("project", broker=redis_url, set_as_current=False)
    monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
    outbox: dict[str, Any] = {"CONSUMERS": {"BACKOFF_BASE": 0.02, "BACKOFF_CAP": 0.1}}
    worker = workers.celery(outbox, redis_url, queue)
    good, failing = (
        received(body='{"amount": 5}'),
        received(body=json.dumps({"amount": 7, "do": "raise", "until": 3, "name": "Lovelace"})),
    )
    publisher = CeleryPublisher(
        "tasks", {"APP": f"{__name__}:app", "QUEUE": queue, "TASKS": {"#": "ledger.book"}}
    )
    assert outcomes(publisher.publish([good, failing, good])) == {Outcome.CONFIRMED: 3}
    publisher.close()
    wait_until(lambda: ProcessedMessage.objects.count() == 2, "both are processed")
    wait_until(lambda: worker.text.count(" succeeded in ") == 3, "all deliveries have ended")
    assert [entry["attempt"] for entry in workers.diary.entries("handling", failing.id)] == [
        1,
        2,
        3,
    ]
    assert LedgerEntry.objects.count() == 2
    assert Balance.objects.get().amount == 12
    assert "Lovelace" not in worker.text
    assert worker.stop() == 0


#: What no worker can make a task of: the headers, and the body.
_BODY = [[{"name": "Lovelace"}], {}, {}]
BAD_MESSAGES: list[tuple[dict[str, Any], Any]] = [
    ({"task": "ledger.book"}, _BODY),  # without an id
    ({"task": "django_outbox.tasks.prune"}, _BODY),
    ({"task": "nobody.knows"}, _BODY),
    ({"task": ["ledger.book"], "id": "1"}, _BODY),
    ({"task": "django_outbox.tasks.prune", "id": "1"}, ["Lovelace"]),
    ({}, _BODY),
    ({}, {"name": "Lovelace"}),
]


@pytest.mark.full
def test_a_message_that_is_no_task_is_rejected_once_and_the_next_one_is_handled(
    database: Database, redis_url: str, workers: Workers
) -> None:
    Balance.objects.create(account="sales")
    queue = f"ledger.{uuid4().hex[:8]}"
    worker = workers.celery({}, redis_url, queue)
    good = received(body='{"amount": 5}')
    send(redis_url, queue, *BAD_MESSAGES, call_of(good))
    workers.diary.wait_for("handled", good.id)
    assert worker.stop() == 0
    assert redis.Redis.from_url(redis_url).keys("unacked*") == []
    assert worker.text.count("Connected to redis") == 1
    assert "Lovelace" not in worker.text


@pytest.mark.full
@pytest.mark.parametrize("how", ["full", "read-only"])
def test_a_redis_that_takes_no_writes_for_a_while_charges_no_attempt(
    database: Database, redis_server: RedisServer, workers: Workers, tmp_path: Path, how: str
) -> None:
    Balance.objects.create(account="sales")
    queue = f"ledger.{uuid4().hex[:8]}"
    outbox = {"CONSUMERS": {"MAX_ATTEMPTS": 2, "BACKOFF_BASE": 0.02, "BACKOFF_CAP": 0.1}}
    # What cannot be put back is delivered again after this time.
    worker = workers.celery(outbox, redis_server.url, queue, CHILD_VISIBILITY_TIMEOUT="2")
    gate = tmp_path / "gate"
    message = received(body=json.dumps({"do": "wait and raise", "until": 2, "file": str(gate)}))
    send(redis_server.url, queue, call_of(message))
    workers.diary.wait_for("handling", message.id)
    redis_server.refuse(how)
    gate.touch()
    worker.wait_for_line("be sent again")
    redis_server.accept()
    workers.diary.wait_for("handled", message.id)
    assert worker.stop() == 0
    assert LedgerEntry.objects.count() == 1


@pytest.mark.full
def test_a_delay_longer_than_the_visibility_timeout_is_waited_in_steps(
    database: Database, redis_url: str, workers: Workers
) -> None:
    queue = f"ledger.{uuid4().hex[:8]}"
    worker = workers.celery({}, redis_url, queue, CHILD_VISIBILITY_TIMEOUT="8")
    message = received(body=json.dumps({"until": 1, "countdown": 9}))
    send(redis_url, queue, call_of(message, "ledger.own_retry"))
    wait_until(lambda: ProcessedMessage.objects.exists(), "it is processed")
    assert worker.stop() == 0
    assert len(workers.diary.entries("handling", message.id)) == 2
    assert worker.text.count(f"ledger.own_retry[{message.id}] received") == 1 + 3
