"""The conformance suite, run against the transport in redis_transport.py."""

import json
from unittest import mock
from uuid import uuid4

import environ
import redis
from django.test import TransactionTestCase
from redis_transport import RedisPublisher, new_entry

from django_outbox.testing import TransportConformance

env = environ.Env()


class RedisTransportTests(TransportConformance, TransactionTestCase):
    def setUp(self):
        self.queue = f"test.{uuid4()}"
        options = {"URL": env.str("REDIS_URL"), "QUEUE": self.queue}
        self.publisher = RedisPublisher("default", options)
        self.redis = self.publisher.redis
        self.addCleanup(
            self.redis.delete, self.queue, f"{self.queue}:fetches", f"{self.queue}:dead"
        )

    def publish(self, messages):
        self.publisher.publish(messages)

    def create_source(self, consumer):
        return self.publisher.create_source(queues=[], prefetch=100)

    def dead_letters(self):
        letters = map(json.loads, self.redis.lrange(f"{self.queue}:dead", 0, -1))
        return [(each["headers"].get("ce-id"), each["reason"]) for each in letters]

    # The other methods are optional. Tests that need a missing one are skipped.

    def publish_malformed(self):
        self.redis.zadd(self.queue, {new_entry({}, b"{"): 0})

    def refusing_writes(self):
        refuse = mock.Mock(side_effect=redis.ResponseError("OOM"))
        return mock.patch.multiple(self.redis, zadd=refuse, rpush=refuse)

    def outage(self):
        return mock.patch.object(self.redis, "execute_command", side_effect=redis.ConnectionError)
