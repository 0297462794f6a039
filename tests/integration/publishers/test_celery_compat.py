"""The canaries for django_outbox/brokers/celery/compat.py that need Redis."""

import time
from types import SimpleNamespace

import kombu
import pytest

from django_outbox.brokers.celery import compat
from tests.support.celery_versions import changed

pytestmark = pytest.mark.canary


def test_the_keys_of_a_redis_broker_are_found(redis_server):
    options = {"global_keyprefix": "shop:"}
    with kombu.Connection(redis_server.url, transport_options=options) as connection:
        channel, queue = connection.default_channel, kombu.Queue("q", kombu.Exchange("q"), "q")
        for _ in range(2):
            redis_server.client.flushdb()
            compat.forget_declarations(connection)
            connection.Producer().publish("", "q", exchange="q", declare=[queue], priority=5)
            assert compat.queue_length(channel.connection.client, "q") == 1, changed(
                "bindings or _size()"
            )
        assert compat.sentinel_master(connection) == ""
        reader = SimpleNamespace(task_consumer=kombu.Consumer(channel, [queue]))
        message = queue(channel).get()
        held = compat.held_messages(reader)
        assert list(held) == [message.delivery_tag], changed("QoS._delivered")
        [stored] = compat.unacknowledged_on_redis(channel, time.time() + 60, 10)
        assert stored["properties"]["delivery_tag"] in held, changed("the keys unacked*")
        message.ack()
        assert compat.consumed_queues(reader) == {"q"}, changed("Consumer.queues")
        reader.task_consumer.cancel_by_queue("q")
        assert compat.consumed_queues(reader) == set(), changed("Consumer.queues")
