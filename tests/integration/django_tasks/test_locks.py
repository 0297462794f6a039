"""Tasks with the same lock run one at a time."""

import hashlib
import hmac
import threading
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import KeyOutcome, Replace, Unique, cancel, enqueue
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks import enqueue_with_key, task_options, with_expiry
from django_outbox.exceptions import ImproperlyConfiguredOutbox, InvalidKey
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.pauses import pause, resume
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from tests.integration.django_tasks.attempts import crash
from tests.integration.django_tasks.options import problems
from tests.support import tenants
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, booked, consume, running, states
from tests.support.stories import page_of
from tests.support.tasks import task
from tests.support.threads import PATIENCE, wait_until
from tests.testapp.models import LedgerEntry

from . import tasks
from .conftest import LOCAL
from .tasks import Refused

pytestmark = pytest.mark.slow

SECRET = "a secret for the locks of these tests"
begun, released, failing = threading.Event(), threading.Event(), set()


@task
@task_options(lock="account:{account}", retry=[3600])
def credit(amount, account="ledger"):
    if amount in failing:
        raise Refused
    LedgerEntry.objects.create(account="ledger", amount=amount)


@task_options(lock=lambda amount, account="ledger": account and f"account:{account}")
@task(takes_context=True)
def hold(context, amount, account="ledger"):
    credit.func(amount)
    begun.set()
    assert released.wait(PATIENCE)


@task(takes_context=True)
@task_options(lock="account:{order[account]}")
def with_context(context, order):
    pass


@pytest.fixture(autouse=True)
def transport(project, outbox_settings):
    outbox_settings(**SETTINGS)
    begun.clear(), released.clear(), failing.clear()
    store_consumers()


def statuses():
    return [status for status, _ in states("django-tasks")]


def locks():
    return list(OutboxMessage.objects.order_by("id").values_list("aggregate_id", flat=True))


def fail_for_good(amount):
    failing.add(amount)
    credit.enqueue(amount)
    consume(), Outbox().make_due(), consume()
    failing.clear()


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_running_task_blocks_its_lock_in_every_queue_and_no_other():
    hold.enqueue(1)
    with running("--relay", "--concurrency", "3"):
        assert begun.wait(PATIENCE)
        credit.using(queue_name="other").enqueue(2)
        credit.using(priority=100).enqueue(3, account="ledger")
        credit.enqueue(4, "another")
        wait_until(lambda: booked() == [4], "the task with another lock")
        assert statuses() == ["pending", "blocked", "blocked", "done"]
        released.set()
        wait_until(lambda: len(booked()) == 4, "all tasks")
    assert booked() == [1, 4, 2, 3]


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_requeued_task_waits_for_the_running_one(monkeypatch):
    monkeypatch.setattr(Pace, "rows", 10)
    fail_for_good(1)
    credit.enqueue(2), hold.enqueue(3), credit.enqueue(4)
    Relay().drain()
    with running("--concurrency", "2"):
        assert begun.wait(PATIENCE)
        store_for().requeue(Delivery.objects.dead())
        assert statuses() == ["blocked", "done", "pending", "blocked"]
        released.set()
        wait_until(lambda: len(booked()) == 4, "all tasks")
    assert booked() == [2, 3, 1, 4]


def test_the_name_comes_from_the_arguments_however_they_are_passed():
    credit.enqueue(1), credit.enqueue(account="ledger", amount=2), hold.enqueue(3, "ledger")
    with_context.enqueue({"account": "ledger"})
    credit.enqueue(4, "another"), hold.enqueue(5, None)
    *same, other, none = locks()
    assert (len(set(same)), none) == (1, "")
    assert other not in ("", *same)


@on_every_database
def test_a_delayed_task_holds_no_lock():
    credit.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)
    credit.enqueue(2)
    consume()
    assert booked() == [2]


@on_every_database
@pytest.mark.parametrize("route", [{}, {"ordering": "none"}, {"on_dead": "block"}])
def test_a_retry_holds_the_lock_until_it_fails_for_good_on_any_route(outbox_settings, route):
    outbox_settings(**SETTINGS | {"ROUTES": [("#", route)]})
    failing.add(1)
    credit.enqueue(1), credit.enqueue(2)
    consume()
    assert statuses() == ["pending", "blocked"]
    Outbox().make_due(), consume()
    assert (statuses(), booked()) == (["dead", "done"], [2])


@on_every_database
def test_a_task_that_is_dead_in_the_outbox_holds_no_lock(outbox_settings):
    outbox_settings(**SETTINGS | {"ROUTES": [("#", {"on_dead": "block"})]})
    credit.enqueue(1)
    with transaction.atomic():
        enqueue("order.placed", {}, aggregate=("order", 1))
        OutboxMessage.objects.update(status="dead", attempts=1)
        event = enqueue("order.placed", {}, aggregate=("order", 1))
    credit.enqueue(2)
    consume()
    event.refresh_from_db()
    assert (booked(), event.attempts) == ([2], 0)


@on_every_database
def test_the_task_of_a_killed_worker_is_retried_first():
    credit.enqueue(1), credit.enqueue(2)
    crash()
    consume(), Outbox().make_due(), consume()
    assert booked() == [1, 2]


@on_every_database
def test_cancelled_replaced_and_expired_tasks_pass_the_lock_on():
    first = credit.enqueue(1)
    enqueue_with_key(credit, Replace("key"), 2)
    with_expiry(credit, timezone.now() - timedelta(minutes=1)).enqueue(3)
    Relay().drain()
    assert cancel(first.id)
    assert statuses() == ["discarded", "pending", "blocked"]
    enqueue_with_key(credit, Replace("key"), 4)
    consume()
    assert booked() == [4]


def test_unique_drops_a_call_for_one_that_waits_for_the_lock():
    credit.enqueue(1), enqueue_with_key(credit, Unique("key"), 2)
    Relay().drain()
    assert enqueue_with_key(credit, Unique("key"), 3).outcome is KeyOutcome.DROPPED
    assert "with the same lock" in page_of(OutboxMessage.objects.latest("id"))
    consume()
    assert booked() == [1, 2]


@pytest.mark.parametrize("has_delivery", [True, False])
def test_a_paused_task_holds_the_lock_until_the_pause_ends(has_delivery):
    credit.using(queue_name="paused").enqueue(1)
    if has_delivery:
        Relay().drain()
    pause(topic="django-task.paused.#", by="ada", reason="a test")
    credit.enqueue(2)
    consume()
    assert booked() == []
    resume(topic="django-task.paused.#", by="ada")
    consume()
    assert booked() == [1, 2]


def test_each_tenant_has_its_own_locks(settings):
    settings.OUTBOX_TENANTS = tenants.HOOK
    for name in ("acme", "beta", "acme"):
        with tenants.tenant(name):
            credit.enqueue(1)
    Relay().drain()
    assert statuses() == ["pending", "pending", "blocked"]


def test_a_lock_on_encrypted_arguments_needs_a_secret_and_outlasts_other_keys(project, settings):
    project(SEAL=True, TASK_OPTIONS={tasks.book.module_path: {"lock": "fixed"}})
    for each in (credit, hold):
        with pytest.raises(ImproperlyConfiguredOutbox, match="LOCK_SECRET"):
            each.enqueue(1)
    tasks.book.enqueue("ledger")
    project(SEAL=True, LOCK_SECRET=SECRET)
    credit.enqueue(1)
    settings.SECRET_KEY = "another"
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {"default": "locks:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="}
    }
    credit.enqueue(2)
    # The hash is stored, so it must not change.
    keyed = hmac.new(SECRET.encode(), b"account:ledger", hashlib.sha256).hexdigest()[:32]
    assert locks()[1:] == [keyed, keyed]


@pytest.mark.parametrize("publishers", [["local"], ["default", "local"]])
def test_a_lock_is_refused_on_another_transport(outbox_settings, publishers):
    both = SETTINGS["PUBLISHERS"] | {"local": LOCAL["default"]}
    outbox_settings(PUBLISHERS=both, ROUTES=[("#", {"publisher": publishers})])
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"credit has a lock.*'local'"):
        credit.enqueue(1)
    assert locks() == []


def test_the_test_helpers_run_a_task_with_a_lock(outbox_settings):
    locmem = {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}
    outbox_settings(PUBLISHERS={"default": locmem})
    credit.enqueue(1), credit.enqueue(2)
    Outbox().assert_enqueued(credit, count=2)
    Outbox().drain()
    assert booked() == [1, 2]


@pytest.mark.parametrize("lock", [True, 7, "", ["a"], "{", "{}", "{0}", "{acount}"])
def test_an_invalid_lock_is_refused(project, lock):
    with pytest.raises(ImproperlyConfiguredOutbox, match="lock"):
        task_options(lock=lock)(lambda account: None)
    project(TASK_OPTIONS={credit.module_path: {"lock": lock}})
    assert ["lock" in each for each in problems()] == [True]


@pytest.mark.parametrize("secret", ["short", 7])
def test_an_invalid_secret_is_refused(project, secret):
    project(LOCK_SECRET=secret)
    with pytest.raises(ImproperlyConfiguredOutbox, match="LOCK_SECRET"):
        credit.enqueue(1)


@pytest.mark.parametrize("lock", ["{account[name]}", "{account:d}", lambda *args: [args]])
def test_a_name_that_cannot_be_built_is_refused_without_showing_the_arguments(project, lock):
    project(TASK_OPTIONS={credit.module_path: {"lock": lock}})
    with pytest.raises(InvalidKey, match="lock") as caught:
        credit.enqueue(1, "ada@example.com")
    assert "ada@example.com" not in str(caught.value)


def test_neither_option_adds_a_statement_to_enqueue_or_anything_to_a_plain_task():
    tasks.book.enqueue("ledger")
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        tasks.book.enqueue("ledger"), with_expiry(credit, 60).enqueue(1)
    assert len(queries) == 2
    Relay().drain()
    assert "expires" not in OutboxMessage.objects.earliest("id").payload
    assert Delivery.objects.earliest("id").ordering_key is None
