"""Tasks with the same lock do not overlap, although their workers are killed at random."""

import time
from contextlib import ExitStack
from random import Random

import pytest
from django.core.management import call_command
from django.test import override_settings

from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks import task_options
from django_outbox.django_tasks.running import register_consumer
from django_outbox.models import Delivery
from django_outbox.relay.loop import Relay
from tests.support.children import Child
from tests.support.databases import on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, booked
from tests.support.grace import shorten_grace
from tests.support.tasks import task
from tests.support.threads import wait_until
from tests.testapp.models import LedgerEntry

PROJECT = {
    "OUTBOX": {**SETTINGS, "LEASE": 2, "CONFIRM_TIMEOUT": 1},
    "TASKS": {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}},
}
ACCOUNTS, TASKS, KILLS = "abc", 60, 4


@task
@task_options(lock="account:{account}", retry=[0], max_attempts=100)
def count_up(account):
    """Book the next number. Two tasks that overlap book the same one."""
    number = len(booked(account))
    time.sleep(0.1)
    LedgerEntry.objects.create(account=account, amount=number)


def work(say):
    shorten_grace()
    with override_settings(**PROJECT):
        register_consumer()
        call_command("outbox_consume", "--concurrency", "4")


@pytest.mark.full
@pytest.mark.thorough
@on_postgresql_and_mysql
def test_tasks_with_one_lock_never_overlap_while_workers_are_killed(database):
    random, running = Random(), Delivery.objects.running()
    with override_settings(**PROJECT), isolated_registry(), ExitStack() as stack:
        register_consumer()
        store_consumers()
        workers = [stack.enter_context(Child(work)) for _ in range(2)]
        for _ in range(KILLS):
            done = LedgerEntry.objects.count() + random.randint(1, 9)
            for account in ACCOUNTS * (TASKS // KILLS):
                count_up.enqueue(account)
            Relay().drain()
            wait_until(lambda n=done: LedgerEntry.objects.count() >= n, "some tasks")
            names = set(running.values_list("leased_by", flat=True))
            busy = [it for it in workers if any(n.endswith(f":{it._process.pid}") for n in names)]
            workers.remove(victim := random.choice(busy or workers))
            victim.kill()
            workers.append(stack.enter_context(Child(work)))
        wait_until(lambda: not Delivery.objects.open().exists(), "all tasks")
    assert [booked(account) for account in ACCOUNTS] == [list(range(TASKS))] * len(ACCOUNTS)
    assert Delivery.objects.filter(attempts__gt=1).exists(), (
        "no task was running when it was killed"
    )
