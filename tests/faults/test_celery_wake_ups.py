"""Real Celery workers that run the deliveries, with each pool, broker and database."""

import json
import math
import re
import time
from contextlib import closing

import pytest
from django.db import transaction
from django.urls import reverse

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.models import AuditEntry, Delivery, Destination
from django_outbox.operations.diagnoses.celery import advice_without_worker
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.webhooks import create_endpoint
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_postgresql
from tests.support.proxy import TcpProxy
from tests.support.sqs import sqs
from tests.support.threads import wait_until
from tests.support.webhook_receiver import Receiver
from tests.support.webhooks import LOOPBACK, event_types
from tests.support.woken import woken
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["browse", "sqs", "woken", "workers"]

ORDER = ("order", "7")


def outcomes():
    return list(Delivery.objects.order_by("id").values_list("status", "attempts", "last_cause"))


@pytest.mark.full_except("prefork-rabbitmq", "threads", "gevent")
@pytest.mark.parametrize(
    ("pool", "woken", "database"),
    [
        ("prefork", "sqs", "postgresql"),
        ("prefork", "rabbitmq", "mysql"),
        ("solo", "redis", "sqlite"),
        ("threads", "redis", "postgresql"),
        ("gevent", "rabbitmq", "postgresql"),
    ],
    indirect=["woken", "database"],
)
def test_events_take_effect_once_and_in_order_without_beat(woken, pool, database):
    woken.worker("--pool", pool)
    slow = {"do": "sleep", "seconds": 8 if database.connection.vendor != "sqlite" else 0}
    ids = woken.send("order.changed", {"do": "raise", "until": 2}, slow, {}, aggregate=ORDER)
    woken.diary.wait_for("handling", ids[1])
    if slow["seconds"]:  # The handler outlasts its first lease, which is therefore renewed.
        running = Delivery.objects.filter(message_id=ids[1])
        first = running.get().lease_expires_at
        wait_until(lambda: (running.get().lease_expires_at or first) > first, "it is renewed")
    assert woken.handled(3) == ids
    [of_function] = woken.send("invoice.issued", {})
    assert woken.handled(4)[-1] == of_function
    assert [each[:2] for each in outcomes()] == [("done", 2), ("done", 1), ("done", 1), ("done", 1)]
    assert LedgerEntry.objects.count() == 4


@pytest.mark.full_except("prefork")
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_the_workers_send_webhooks_beside_the_consumers(woken, pool, settings, outbox_settings):
    publishers = {
        "default": {"BACKEND": DATABASE_PUBLISHER},
        "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
    }
    topics = ("order.placed", "order.paid", "person.added")
    routes = [*((topic, {"publisher": "webhooks"}) for topic in topics), ("#", {})]
    woken.outbox |= {"PUBLISHERS": publishers, "ROUTES": routes}
    outbox_settings(**woken.outbox)
    settings.OUTBOX_WEBHOOKS = LOOPBACK
    with closing(Receiver()) as receiver, event_types():
        receiver.answers["/"] = receiver.hang
        create_endpoint(url=receiver.url(host="localhost"), owner="7", topics=["order.placed"])
        loopback = {**LOOPBACK, "ALLOWED_NETWORKS": ["127.0.0.1/32", "::1/128"]}
        more = {"CHILD_WEBHOOKS": "1", "CHILD_SETTINGS": json.dumps({"OUTBOX_WEBHOOKS": loopback})}
        woken.worker("--pool", pool, **more)
        woken.send("order.placed", {"account": "7"})
        wait_until(lambda: receiver.requests, "the request has arrived")
        woken.send("invoice.issued", {})
        woken.handled(1)
        receiver.released.set()
        wait_until(lambda: outcomes() == [("done", 1, "")] * 2, "the answer is recorded")
    assert len(receiver.requests) == 1


@pytest.mark.full
def test_slow_events_use_every_process_and_other_tasks_wait_for_only_a_few(woken, tmp_path):
    woken.worker("--concurrency", "4")
    released, seen = tmp_path / "released", tmp_path / "seen"
    waiting = [{"do": "wait", "file": str(released)}] * 4
    woken.send("order.changed", *waiting, *[{"do": "sleep", "seconds": 0.6}] * 100)
    woken.diary.wait_for("handling", times=4)
    assert len({each["pid"] for each in woken.diary.entries("handling")}) == 4

    woken.app.send_task("plain", [str(seen)])
    released.touch()
    wait_until(lambda: seen.exists() and seen.read_text(), "the other task has run")
    assert seen.read_text().count('"handling"') <= 12


def test_wake_ups_do_not_pile_up_and_carry_nothing_of_an_event(woken, redis_server):
    relay = woken.workers.outbox_relay(
        woken.outbox, CHILD_BROKER=redis_server.url, CHILD_QUEUE=woken.queue
    )
    wait_until(lambda: Destination.objects.exists(), "it runs")
    ids, began = [], time.monotonic()
    for number in range(1, 61):
        ids += woken.send("order.changed", {"name": "Jeannette Doe"})
        wait_until(lambda n=number: Delivery.objects.count() == n, "it is published")
    assert relay.stop() == 0
    # The commits and the relay command each send ten, and then pause for half as long again each time.
    assert 2 < woken.waiting() <= 2 * (10 + math.log((time.monotonic() - began) / 0.02, 1.5))
    queued = b"".join(redis_server.client.lrange(woken.queue, 0, -1)).decode()
    assert not [each for each in ("Jeannette", "order.changed", *ids) if each in queued]

    redis_server.client.flushall()
    woken.worker()  # Without beat, it is its start that finds the events.
    assert sorted(woken.handled(60)) == sorted(ids)


@pytest.mark.full
def test_a_rate_limit_counts_events_and_does_not_block_the_worker(woken, tmp_path):
    worker = woken.worker("--concurrency", "1", "--prefetch-multiplier", "1")
    woken.send("limited.changed", *[{}] * 30)
    woken.handled(1)
    woken.app.send_task("plain", [str(seen := tmp_path / "seen")])
    wait_until(lambda: seen.exists() and seen.read_text(), "the other task has run")
    woken.handled(3)
    starts = sorted(Delivery.objects.done().values_list("started_at", flat=True))
    # Each event has had a call of its own, and most are still waiting for theirs.
    assert len(starts) < 25
    calls = re.compile(r"Task django_outbox.tasks.wake_up\S+ succeeded")
    wait_until(lambda: len(calls.findall(worker.text)) > len(starts), "the calls are logged")
    # A call succeeds even if the event fails, so only a handled event is logged with its task's name.
    logged = set(re.findall(r"Task limited\[(\S+)\]", worker.text))
    done = {str(each) for each in Delivery.objects.done().values_list("message_id", flat=True)}
    assert logged
    assert logged <= done
    assert seen.read_text().count('"handling"') < 25


@pytest.mark.full
def test_both_time_limits_count_as_attempts(woken):
    woken.worker()
    woken.beat()
    woken.send("timed.changed", {"do": "sleep", "seconds": 60, "until": 2})
    woken.handled(1)
    assert outcomes() == [("done", 2, "timed_out")]
    woken.send("timed.changed", {"do": "never return", "until": 2})
    woken.handled(2)
    assert outcomes()[1][:2] == ("done", 2)
    assert LedgerEntry.objects.count() == 2


@pytest.mark.full_except("prefork")
@on_postgresql
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_running_handler_is_stopped_in_the_admin(woken, pool, browse, tmp_path):
    woken.worker("--pool", pool)
    waits = {"do": "wait", "file": str(tmp_path / "never released")}
    stopped, following = woken.send("order.changed", waits, {}, aggregate=ORDER)
    woken.diary.wait_for("handling", stopped)

    url = f"{LIST}stop/{Delivery.objects.get(message_id=stopped).pk}/"
    assert browse("view", "stop").post(url, {"reason": "a mistake"}).status_code == 302

    assert woken.handled(1) == [following]
    assert [each[:2] for each in outcomes()] == [("discarded", 1), ("done", 1)]
    assert [each.reference for each in LedgerEntry.objects.all()] == [following]
    assert [each["id"] for each in woken.diary.entries("handling")] == [stopped, following]
    assert AuditEntry.objects.get().reason == "a mistake"


@pytest.mark.full
def test_the_row_of_the_workers_queue_does_not_say_unknown(woken, browse, settings):
    # With this setting, as with OutboxCelery, the workers report their queues too.
    woken.outbox["CONSUMERS"] = {"DEAD_LETTERS_IN": "table"}
    settings.OUTBOX = {**settings.OUTBOX, **woken.outbox}
    woken.worker()
    woken.app.tasks["order"].delay({})
    woken.handled(1)
    client = browse("view")

    def row():
        page = client.get(reverse("admin:django_outbox_outboxmessage_dashboard")).content.decode()
        found = re.search(f'<tr data-step="queue {woken.queue}".*?</tr>', page, re.DOTALL)
        return found[0] if found else "unknown"

    # The waiting time is unknown while a wake-up is on its way to an idle worker.
    wait_until(lambda: "unknown" not in row(), "the queue's row has only known figures")


@pytest.mark.full
def test_a_pool_that_cannot_end_a_handler_says_so(woken):
    assert "nothing ends these consumers" in woken.worker("--pool", "threads").text


@pytest.mark.full
def test_redbeat_finds_an_event_whose_wake_up_was_lost(woken, redis_server):
    woken.worker()
    woken.conf["redbeat_redis_url"] = redis_server.url.replace("/0", "/1")
    woken.handled(len(woken.send("order.changed", {})))
    Delivery.objects.update(status="pending")  # Nobody is woken for this.
    woken.beat("--scheduler", "redbeat.RedBeatScheduler")
    wait_until(lambda: outcomes()[0][0] == "done", "a tick has found the delivery")
    assert LedgerEntry.objects.count() == 1


@pytest.mark.full
def test_the_advice_tells_old_code_from_a_queue_without_a_worker(woken):
    woken.worker()

    def advice(name):
        return advice_without_worker(collect_status(), name)

    with isolated_registry():
        consumer("order.*", name="new")(lambda message: None)
        wait_until(lambda: "do not have this consumer" in advice("new"), "the worker is connected")
        assert f"-Q {woken.queue}-apart" in advice("routed")


@on_postgresql
def test_a_database_outage_during_a_handler_counts_no_attempt(woken, database, tmp_path):
    woken.outbox["LEASE"] = 3600
    server = database.connection.settings_dict
    with TcpProxy(server["HOST"], int(server["PORT"] or 5432)) as proxy:
        worker = woken.worker(database={"HOST": "127.0.0.1", "PORT": proxy.port})
        waits = {"do": "wait", "file": str(tmp_path / "released")}
        ids = woken.send("order.changed", waits, {}, aggregate=ORDER)
        woken.diary.wait_for("handling")
        proxy.refuse()
        proxy.cut()
        (tmp_path / "released").touch()
        worker.wait_for_line("Work continues when it is back")
        proxy.accept()
        wait_until(lambda: [each[:2] for each in outcomes()] == [("done", 1)] * 2, "both are done")
    assert list(LedgerEntry.objects.order_by("id").values_list("reference", flat=True)) == ids


@pytest.mark.full
@on_postgresql
def test_a_database_outage_repeats_no_webhook(woken, database, settings, outbox_settings):
    woken.outbox |= {
        "LEASE": 60,
        "PUBLISHERS": {"default": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"}},
    }
    outbox_settings(**woken.outbox)
    settings.OUTBOX_WEBHOOKS = LOOPBACK
    server = database.connection.settings_dict
    with (
        closing(Receiver()) as receiver,
        event_types(),
        TcpProxy(server["HOST"], int(server["PORT"] or 5432)) as proxy,
    ):
        receiver.answers["/"] = receiver.hang
        create_endpoint(url=receiver.url(), owner="7", topics=["order.placed"])
        more = {"CHILD_WEBHOOKS": "1", "CHILD_SETTINGS": json.dumps({"OUTBOX_WEBHOOKS": LOOPBACK})}
        woken.worker(database={"HOST": "127.0.0.1", "PORT": proxy.port}, **more)
        woken.send("order.placed", {"account": "7"})
        wait_until(lambda: receiver.requests, "the request has arrived")
        proxy.refuse()
        proxy.cut()
        receiver.released.set()
        time.sleep(6)  # The outage outlasts the call's slice.
        proxy.accept()
        wait_until(lambda: outcomes() == [("done", 1, "")], "the answer is recorded")
    assert len(receiver.requests) == 1


@pytest.mark.full
def test_a_consumer_that_hangs_does_not_hold_up_the_others_of_its_pass(woken, tmp_path):
    woken.worker("--concurrency", "2")
    for times in range(1, 5):  # The processes learn that both consumers are quick.
        with transaction.atomic():
            woken.send("order.changed", {})
            woken.send("invoice.issued", {})
        woken.handled(2 * times)
    waits = {"do": "wait", "file": str(tmp_path / "released")}
    with transaction.atomic():
        ids = [*woken.send("order.changed", waits), *woken.send("invoice.issued", waits)]
    for each in ids:
        woken.diary.wait_for("handling", each)
    (tmp_path / "released").touch()
    woken.handled(10)


@pytest.mark.full
def test_a_wake_up_that_a_busy_worker_has_prefetched_reaches_an_idle_one(woken, tmp_path):
    woken.worker("--concurrency", "1")
    woken.send("order.changed", {"do": "wait", "file": str(tmp_path / "released")})
    woken.diary.wait_for("handling")
    woken.worker("--concurrency", "1")
    for times in range(
        1, 5
    ):  # The broker gives the workers a message in turn, and there is no beat.
        woken.send("invoice.issued", {})
        woken.handled(times)
    (tmp_path / "released").touch()


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("options", [{}, {"pool": {"min_size": 1}}], ids=["direct", "pool"])
def test_a_worker_gives_up_a_silent_connection_to_the_database(woken, database, tmp_path, options):
    server = database.connection.settings_dict
    with TcpProxy(server["HOST"], int(server["PORT"] or 5432)) as proxy:
        address = {"HOST": "127.0.0.1", "PORT": proxy.port, "OPTIONS": options}
        worker = woken.worker("--concurrency", "1", database=address)
        woken.send("order.changed", {"do": "wait", "file": str(tmp_path / "released")})
        woken.diary.wait_for("handling")
        proxy.silence()
        (tmp_path / "released").touch()
        worker.wait_for_line("has stopped answering")
        wait_until(lambda: woken.tick() or outcomes()[0][0] == "done", "it is handled", every=1)
    assert LedgerEntry.objects.count() == 1
