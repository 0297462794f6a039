"""How many wake-ups are sent, and what happens if the broker does not answer."""

import json
import time
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import BrokerBlocked, abandon, connect
from django_outbox.brokers.celery.names import PRUNE_TASK, WAKE_UP_TASK
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.brokers.celery.wakeups.pacing import LONGEST_PAUSE, Pacing
from django_outbox.celery_workers import prefetching
from django_outbox.celery_workers.passes.pruning import send_prune_task
from django_outbox.foundation.background.agenda import agenda
from tests.support import services
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until

DAY = 86_400


@pytest.mark.parametrize("interval", [0.5, 5])
def test_a_day_without_workers_leaves_at_most_750_messages_and_the_next_one_is_prompt(interval):
    pacing, queue = Pacing(), []
    for number in range(int(DAY / interval)):
        if pacing.allows(number * interval, queue.__len__):
            queue.append(number * interval)
    assert DAY / LONGEST_PAUSE <= len(queue) <= 750
    assert pacing.allows(DAY, lambda: 0)


def test_a_long_queue_that_is_being_read_slows_nothing_down():
    pacing = Pacing()
    assert all(pacing.allows(second, lambda: 1500) for second in range(100))


def test_tasks_of_a_lower_priority_on_redis_are_not_ahead_of_a_wake_up(shop, redis_server):
    shop.app.conf.broker_url = redis_server.url
    with shop.app.connection_for_write() as connection:
        for priority in (None, 4, 9):
            shop.app.send_task("reindex", priority=priority, connection=connection)
        ahead = [compat.messages_ahead(connection, shop.queue, each) for each in (None, 5, 9)]
    assert ahead == [1, 2, 3]


def test_the_sender_asks_the_routers_again_after_a_tick(shop, monkeypatch):
    queues = [shop.queue]
    shop.app.conf.task_routes = [lambda *args, **kwargs: {"queue": queues[-1]}]
    sender.wake_in_background(Job(Work.RELAY))
    assert len(shop.take()) == 1
    queues.append(f"{shop.queue}-new")
    monkeypatch.setattr(sender, "monotonic", lambda: time.monotonic() + 6)
    sender.wake_in_background(Job(Work.RELAY))
    assert (len(shop.take()), len(shop.take(queues[-1]))) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_a_silent_connection_is_logged_and_replaced(shop, request, monkeypatch, caplog, broker):
    monkeypatch.setattr(sender, "_TIMEOUT", 1.0)
    monkeypatch.setattr(sender, "_IDLE", 3.0)
    url = request.getfixturevalue("redis_server").url if broker == "redis" else services.AMQP_URL
    services.require(url, broker)
    server, job = urlsplit(url), Job(Work.RELAY, "default")
    with TcpProxy(server.hostname, server.port) as proxy, shop.app.connection(url) as direct:
        shop.app.conf.broker_url = url.replace(f":{server.port}", f":{proxy.port}")
        shop.app.amqp.queues[shop.queue](direct.default_channel).declare()
        for sent in (1, 2):
            proxy.silence()
            sender.wake_in_background(job)
            wait_until(lambda n=sent: compat.queue_length(direct, shop.queue) >= n, "it is sent")
            sender.flush_wake_ups()
        direct.default_channel.queue_delete(shop.queue)
        direct.default_channel.exchange_delete(shop.queue)
    assert "wake_up_failed" in [getattr(each, "event", "") for each in caplog.records]


@pytest.mark.slow
def test_a_silent_rabbitmq_times_out_on_a_socket_of_gevent(shop, rabbitmq, monkeypatch):
    monkeypatch.setattr("amqp.transport.socket", pytest.importorskip("gevent.socket"))
    with rabbitmq.proxy() as proxy:
        connection = connect(shop.app, 0.2, rabbitmq.through(proxy))
        proxy.silence()
        with pytest.raises(TimeoutError):
            connection.channel()
        abandon(connection)
        assert not connection.connected


def test_the_timeout_for_rabbitmq_is_set_before_a_channel_is_opened(shop):
    services.require(services.AMQP_URL, "RabbitMQ")
    with connect(shop.app, 3.0, services.AMQP_URL) as connection:
        assert connection.connection.sock.gettimeout() == 3.0
        assert list(connection.connection.channels) == [0]


def send_parcels(shop, count, size=0):
    job = Job(Work.CONSUMER, name="ledger", queue=shop.queue)
    for number in range(count):
        brief = {"parcel": number}
        sender.send_parcel(sender.Parcel(job, "", brief, {**brief, "copy": "x" * size}, size))


def test_a_wake_up_overtakes_a_flood_of_parcels_which_keep_their_order(shop):
    assert agenda.pause(30)
    send_parcels(shop, 300)
    sender.wake_in_background(Job(Work.RELAY))
    agenda.resume()
    numbers = [each.decode()[1].get("parcel") for each in shop.take()]
    assert numbers.index(None) <= 100
    numbers.remove(None)
    assert numbers == list(range(300))


def test_a_half_full_buffer_takes_no_copies_and_a_full_one_takes_nothing(shop, monkeypatch):
    monkeypatch.setattr(sender, "_BUFFER", 10_000)
    assert agenda.pause(30)
    send_parcels(shop, 20, size=2000)
    agenda.resume()
    assert ["copy" in each.decode()[1] for each in shop.take()] == [True] * 2 + [False] * 4


@pytest.mark.parametrize(
    "first",
    [
        "wake-up",
        pytest.param("flood", marks=pytest.mark.deep),
        pytest.param("pruning", marks=pytest.mark.deep),
    ],
)
def test_an_alarm_blocks_one_connection_and_sending_resumes_after_it(
    shop, rabbitmq_node, monkeypatch, caplog, first
):
    monkeypatch.setattr(sender, "_IDLE", 0.1)
    shop.app.conf.broker_url = rabbitmq_node.broker.url
    with rabbitmq_node.memory_alarm():
        if first == "flood":  # This fills the socket's buffer.
            send_parcels(shop, 3, size=10_000_000)
        for _ in range(10):
            if first != "pruning":
                sender.wake_in_background(Job(Work.RELAY))
                wait_until(lambda: "BrokerBlocked" in caplog.text, "the alarm is logged")
            with pytest.raises(BrokerBlocked):
                send_prune_task(shop.app.tasks[PRUNE_TASK])
            send_parcels(shop, 1)
            time.sleep(0.2)
        assert rabbitmq_node.control("list_connections", "state").split().count("blocked") == 1
    send_parcels(shop, 5)
    wait_until(lambda: any('"parcel": 4' in str(it.body) for it in shop.take()), "it is sent")


def test_a_refused_queue_is_named_and_delays_no_other(shop, rabbitmq, monkeypatch, caplog):
    shop.app.conf.broker_url = rabbitmq.url
    refused = shop.app.amqp.queues["amq.reserved"].name
    monkeypatch.setattr(sender, "_tick", lambda: DAY)
    sender.send_parcel(sender.Parcel(Job(Work.CONSUMER, queue=refused), "", {}))
    send_parcels(shop, 3)
    assert [json.loads(each.body)[1]["parcel"] for each in shop.take()] == [0, 1, 2]
    assert "'amq.reserved' could not be woken" in caplog.text
    monkeypatch.setattr(sender, "_tick", lambda: 0)
    wait_until(lambda: not sender._sender.size, "the refused parcel is dropped")
    with shop.app.connection_for_write() as direct:
        direct.default_channel.queue_delete(shop.queue)


def test_the_copies_of_a_prefetched_wake_up_die_out_once_one_has_started(shop, monkeypatch):
    monkeypatch.setattr(prefetching, "Ticker", lambda name, look, *args, **kwargs: look)
    monkeypatch.setattr(compat, "prefetched", lambda: held[:4])
    held, look = [], prefetching.passing_on_prefetched()
    for _event in range(2):
        sender.wake_in_background(Job(Work.RELAY))
        counts = []
        for _task in range(4):
            for _ in range(5):
                held += [
                    SimpleNamespace(id=it.headers["id"], type=WAKE_UP_TASK, kwargs=it.decode()[1])
                    for it in shop.take()
                ]
                look()
            counts.append(len(held))
            del held[:1]
        assert counts == [3, 2, 1, 0]
