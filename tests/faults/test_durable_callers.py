"""Durable calls that a real beat makes, or a worker for a task that is not durable."""

import json

import pytest

from django_outbox.encryption.keys.fingerprints import record_after_migrate
from django_outbox.models import Delivery, OutboxMessage
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.transports import durable_app

__all__ = ["workers"]


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(
        durable_app, request, workers, outbox_settings, monkeypatch, DURABLE=["plain"]
    )


@pytest.mark.full
@pytest.mark.parametrize("keyrings", [{}, {"default": ""}], ids=["no keyring", "empty keyring"])
def test_beat_does_not_start_without_the_projects_keys(project, keyrings):
    record_after_migrate(using="default")
    project.conf["beat_schedule"] = {"daily": {"task": "plain", "schedule": 86400, "args": ["x"]}}
    beat = project.beat(
        CHILD_SETTINGS=json.dumps({"OUTBOX_ENCRYPTION": {"KEYRINGS": keyrings}}),
        CELERY_SKIP_CHECKS="1",
    )
    assert beat.wait() == 1
    assert "Beat stops, because it cannot encrypt" in beat.text


def test_beat_with_the_keys_stores_encrypted_calls(project):
    project.conf["beat_schedule"] = {"often": {"task": "plain", "schedule": 0.2, "args": ["x"]}}
    project.beat()
    wait_until(OutboxMessage.objects.exists, "beat has made a call")
    assert list(OutboxMessage.objects.first().payload["call"]) == ["$jwe"]


def test_the_large_next_step_of_a_task_from_the_broker_is_stored(project):
    project.outbox["MAX_MESSAGE_BYTES"] = 10
    project.worker("--pool", "solo")
    (project.app.tasks["late"].s("first") | project.app.tasks["plain"].s()).delay()
    wait_until(Delivery.objects.done().exists, "the next step has run")


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "prefork"])
def test_a_task_can_make_a_call_from_its_event_loop(project, pool):
    project.worker("--pool", pool)
    project.app.tasks["loop"].delay()
    wait_until(Delivery.objects.done().exists, "the call has run")
