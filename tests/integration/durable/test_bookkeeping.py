"""The code around a task neither drops, repeats nor exposes its call."""

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import Error as DatabaseError
from django.db import connection

from django_outbox.models import OutboxMessage
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import book, booked, outcomes


def requeue():
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())


def statuses():
    return [status for status, _ in outcomes()]


def test_the_arguments_stay_encrypted_after_a_retry_and_a_requeue(durable):
    seen = []

    @durable.task("shop.reset", bind=True, max_retries=1)
    def reset(self, token):
        payload = OutboxMessage.objects.get().payload
        seen.append((token, list(payload["call"]) == ["$jwe"], token in json.dumps(payload)))
        raise self.retry(args=["new token"], countdown=3600)

    reset.delay("old token")
    durable.work(), durable.later()
    requeue()
    durable.later()
    assert seen == [(each, True, False) for each in ("old token", "new token", "new token")]


@on_every_database
def test_a_call_that_succeeds_twice_after_a_takeover_makes_its_next_step_once(durable):
    @durable.task("shop.pay", acks_late=True)
    def pay():
        book(1)
        if booked() == [1]:
            durable.later(), durable.later()  # The lease ends, and another worker runs the call.
        return 2

    (pay.s() | durable.task("shop.book")(book).s()).delay()
    durable.work(), durable.later()
    assert (booked(), statuses()) == ([1, 1, 2], ["done", "done"])


@on_postgresql
@pytest.mark.parametrize("has_committed", [False, True])
def test_delay_raises_if_its_commit_fails_and_sends_no_second_call(
    durable, monkeypatch, has_committed
):
    task, commit = durable.task("shop.book")(book), connection.commit
    task.delay(1)

    def lose_connection():
        if has_committed:
            commit()
        connection.connection.close()
        commit()

    with monkeypatch.context() as patched:
        patched.setattr(connection, "commit", lose_connection)
        with pytest.raises(DatabaseError):
            task.delay(2)
    connection.close()
    assert durable.later() == []
    assert sorted(booked()) == ([1, 2] if has_committed else [1])


@on_every_database
def test_a_crashed_call_does_not_run_again_after_it_has_made_way_for_a_requeued_one(durable):
    errors = {1: ValueError, 2: KeyboardInterrupt}  # No outcome is stored after the second one.

    @durable.task("shop.pay")
    def pay(amount):
        book(amount)
        if amount in errors:
            raise errors.pop(amount)

    pay.apply_async([1], headers={"outbox-order-key": "invoice 7"})
    durable.later()
    pay.apply_async([2], headers={"outbox-order-key": "invoice 7"})
    with pytest.raises(KeyboardInterrupt):
        durable.later()
    requeue()
    for _ in range(3):
        durable.later()
    assert (booked(), statuses()) == ([1, 2, 1], ["done", "dead"])
