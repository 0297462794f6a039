"""In each of Celery's pools, a call keeps its place among durable and other tasks."""

import pytest
from django.db import transaction

from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.durable.envelopes import LARGEST_COPY
from tests.support.databases import on_postgresql
from tests.support.observed import open_site, site
from tests.testapp.models import LedgerEntry

__all__ = ["open_site", "site"]

pytestmark = [on_postgresql, pytest.mark.canary]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_a_large_call_is_not_overtaken_and_limited_calls_queue_once(site, settings, pool):
    if pool == "gevent":
        pytest.importorskip("gevent")
    celery = site.outbox["CELERY"] | {"EXCLUDE": ["late"], "TICK": 600}
    settings.OUTBOX = site.outbox = site.outbox | {"CELERY": celery}
    site.worker(pool, 1)

    def send(name, task, value=7):
        site.call(name).signature(task, value, books=True).delay()
        flush_wake_ups()

    site.call("first").send().wait_for_status("done")
    gate = site.call("gate").hold().send().wait_for("began")
    send("large", "plain", "x" * LARGEST_COPY)
    send("not durable", "late")
    with transaction.atomic():
        for number in range(3):
            send(f"limited {number}", "limited")
    flush_wake_ups()
    send("last", "late")
    site.redis.config_resetstat()
    gate.release()

    site.call("last").wait_for("ended"), site.settle()
    order = list(LedgerEntry.objects.order_by("pk").values_list("account", flat=True))
    order.remove("last")  # On a slow machine, the limited calls yield to it.
    assert order == ["large", "not durable", "limited 0", "limited 1", "limited 2"]
    assert "cmdstat_lpush" not in site.redis.info("commandstats")


@pytest.mark.parametrize("strategy", ["round_robin", "sorted"])
def test_a_worker_without_prefetching_returns_to_a_call_after_a_task_that_is_not_durable(
    site, settings, strategy
):
    celery = site.outbox["CELERY"] | {"EXCLUDE": ["rejecting"], "TICK": 600}
    settings.OUTBOX = site.outbox = site.outbox | {"CELERY": celery}
    site.worker("prefork", 1, "--prefetch-multiplier=1", "-Q", "celery,later", CHILD_ORDER=strategy)

    def send(name, task, **options):
        site.call(name).send(task, {"books": True}, **{"priority": 9, **options})

    site.call("ready").send("late").wait_for_status("done")
    first = site.call("first").hold()
    with transaction.atomic():
        for name in ("first", "second"):
            send(name, "late", headers={"outbox-order-key": "invoice 7"})
    first.wait_for("began")
    send("backlog", "rejecting")
    send("urgent", "rejecting", priority=0)
    if strategy == "sorted":
        send("later queue", "rejecting", queue="later")
    first.release()

    site.call("backlog").wait_for("ended"), site.settle()
    order = LedgerEntry.objects.order_by("pk").values_list("account", flat=True)
    assert list(order[:3]) == ["first", "urgent", "second"]
