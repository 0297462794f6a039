"""The transport in redis_transport.py, with the optional methods for operators."""

import time

from redis_transport import RedisPublisher, RedisSource, new_entry, reporting_outages

from django_outbox.operations.dead_letters.mover import store_dead_letter


class ManagedPublisher(RedisPublisher):
    transport = "redis"

    def __init__(self, alias, options):
        super().__init__(alias, options)
        self.alias = alias

    @property
    def queue_names(self):
        return [self.queue]

    def backlog(self, queue):
        return self.redis.zcount(queue, 0, time.time())

    def requeue(self, queue, headers, body):
        self.redis.zadd(queue, {new_entry(headers, body): time.time()})

    def create_source(self, *, queues, prefetch):
        return ManagedSource(self.redis, self.queue, self.alias)


class ManagedSource(RedisSource):
    transport = "redis"
    extend_every = 100

    def __init__(self, client, queue, alias):
        super().__init__(client, queue)
        self.alias = alias

    def extend(self, items):
        with reporting_outages():
            self.redis.zadd(self.name, {each.handle: time.time() + 300 for each in items}, xx=True)

    def dead_letter(self, item, reason):
        store_dead_letter(self.alias, item, reason)
        self.ack(item)
