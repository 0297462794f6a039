"""Cancelling Celery tasks, and sending them with a key."""

from __future__ import annotations

from datetime import timedelta
from uuid import uuid4

import pytest
from celery import group
from django.db import transaction

from django_outbox import Cancellation, KeyOutcome, Replace, Unique
from django_outbox.contrib.celery import cancel_task, send_with_key
from django_outbox.encryption.rotation import Task, reencrypt
from django_outbox.exceptions import InvalidKey
from django_outbox.models import OutboxMessage
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.relay.loop import Relay
from tests.support.celery_apps import no_app_stays
from tests.transports.callsapp import make_app

__all__ = ["no_app_stays"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_app_stays", "database")]


@pytest.fixture
def add():
    return make_app("memory://", f"keys.{uuid4().hex}", "cache+memory://").tasks["calls.add"]


def sent(task):
    """Run the relay, and return the headers of the messages that reached the broker."""
    Relay().drain()
    with task.app.connection_for_read() as connection:
        get = connection.default_channel.basic_get
        queue = task.app.conf.task_default_queue
        return [message.headers for message in iter(lambda: get(queue, no_ack=True), None)]


def test_a_cancelled_task_is_not_sent(add):
    with transaction.atomic():
        cancelled, kept = add.delay(1, 1), add.delay(2, 2)
    assert cancel_task(cancelled.id) is Cancellation.CANCELLED
    assert [each["id"] for each in sent(add)] == [kept.id]
    assert cancel_task(kept.id) is Cancellation.TOO_LATE
    assert cancel_task("unknown") is Cancellation.NOT_FOUND


def test_keys_replace_and_drop_even_outside_a_transaction(add):
    send_with_key(add.s(1, 1), Replace("k"))
    second = send_with_key(add.s(2, 2), Replace("k"))
    third = send_with_key(add.s(3, 3), Unique("k"))
    assert (second.outcome, third.outcome) == (KeyOutcome.REPLACED, KeyOutcome.DROPPED)
    assert [each["id"] for each in sent(add)] == [second.result.id] == [third.result.id]


def test_unique_does_not_drop_a_call_for_another_task(add):
    @add.app.task(name="calls.other", shared=False)
    def task():
        pass

    first = send_with_key(add.s(1, 1), Unique("k"))
    other = send_with_key(task.s(), Unique("k"))
    assert other.outcome is KeyOutcome.NEW
    assert {each["id"] for each in sent(add)} == {first.result.id, other.result.id}


def test_max_wait_shortens_the_countdown_for_the_worker_too(add):
    send_with_key(add.s(1, 1).set(countdown=7200), Replace("k", max_wait=60))
    row = OutboxMessage.objects.get()
    assert row.available_at <= row.created_at + timedelta(seconds=60)
    OutboxMessage.objects.update(available_at=row.created_at)
    assert [each["eta"] for each in sent(add)] == [None]


def test_groups_and_excluded_tasks_are_refused(add, outbox_settings):
    with pytest.raises(TypeError):
        send_with_key(group(add.s(1, 1), add.s(2, 2)), Unique("k"))
    outbox_settings(CELERY={"EXCLUDE": ["calls.add"]})
    with pytest.raises(InvalidKey):
        send_with_key(add.s(1, 1), Unique("k"))


@pytest.mark.parametrize("seal", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [
        (-1, 600, KeyOutcome.REPLACED),
        (60, 600, KeyOutcome.REPLACED),
        (600, None, KeyOutcome.REPLACED),
        (600, 60, KeyOutcome.DROPPED),
        (None, 600, KeyOutcome.DROPPED),
    ],
)
def test_unique_keeps_the_call_that_expires_last(
    add, outbox_settings, seal, first, second, outcome
):
    outbox_settings(CELERY={"SEAL": seal})
    send_with_key(add.s(1, 1).set(expires=first), Unique("k"))
    kept = send_with_key(add.s(2, 2).set(expires=second), Unique("k"))
    assert kept.outcome is outcome
    assert [each["id"] for each in sent(add)] == [kept.result.id]


def test_unique_replaces_a_call_that_expires_before_it_is_due(add):
    send_with_key(add.s(1, 1).set(countdown=900, expires=600), Unique("k"))
    kept = send_with_key(add.s(2, 2).set(expires=300), Unique("k"))
    assert kept.outcome is KeyOutcome.REPLACED
    assert [each["id"] for each in sent(add)] == [kept.result.id]


def test_a_call_that_replaces_an_expiring_one_is_not_due_later(add):
    send_with_key(add.s(1, 1).set(countdown=30, expires=600), Unique("k"))
    due = OutboxMessage.objects.get().available_at
    send_with_key(add.s(2, 2).set(countdown=300, expires=900), Unique("k"))
    assert OutboxMessage.objects.pending().get().available_at == due


def test_reencryption_covers_a_call_from_before_seal(add, outbox_settings):
    outbox_settings(CELERY={"SEAL": False})
    call = send_with_key(add.s(1, 1), Unique("k"))
    assert reencrypt(PayloadSource(), Task()).changed == 0
    outbox_settings(CELERY={})
    assert reencrypt(PayloadSource(), Task()).changed == 1
    assert PayloadSource().census("default").kids == {"2026a": 1}
    assert [each["id"] for each in sent(add)] == [call.result.id]
