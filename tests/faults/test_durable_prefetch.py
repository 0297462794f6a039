"""A worker whose pool is full may stop reading its socket. The envelopes in that socket are not lost."""

import json

import pytest

from django_outbox.durable.envelopes import ENVELOPE, MARKER
from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.transports import durable_app

__all__ = ["workers"]

PREFETCH = 4


@pytest.fixture(params=["rabbitmq"])
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(
        durable_app, request, workers, outbox_settings, monkeypatch, DURABLE=["#"], TICK=1
    )


def take_next(project, rabbitmq):
    """Wait for messages in the queue, remove them, and return their kinds."""
    wait_until(project.waiting, "the queue has a message")
    arguments = [json.loads(body)[1] for _, body in rabbitmq.take(project.queue)]
    return {kind for each in arguments for kind in (ENVELOPE, MARKER) if kind in each}


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("pool", ["gevent", "solo"])
def test_a_lost_envelope_is_sent_again_but_a_prefetched_one_is_not(
    project, rabbitmq, tmp_path, pool
):
    task, go = project.app.tasks["late"], tmp_path / "go"
    project.worker("--pool", pool, "--concurrency", "1", "--prefetch-multiplier", str(PREFETCH))
    task.delay("running", str(go))
    project.diary.wait_for("began")
    for _ in range(PREFETCH - 1):
        task.delay("prefetched")
    assert take_next(project, rabbitmq) == {MARKER}
    task.delay("lost")
    wait_until(lambda: ENVELOPE in take_next(project, rabbitmq), "the envelope is lost")
    go.touch()
    wait_until(lambda: Delivery.objects.done().count() == PREFETCH + 1, "all calls are done")
