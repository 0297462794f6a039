"""A publisher and a source that keep a queue in Redis. See howto/add-a-transport.md."""

import json
import time
from contextlib import contextmanager, suppress
from uuid import uuid4

import redis

from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.transports import Incoming, Source, SourceUnavailable, encode

# Hides the first due entry for five minutes, and counts how often it has been fetched.
FETCH = """
local entry = redis.call('zrangebyscore', KEYS[1], 0, ARGV[1], 'limit', 0, 1)[1]
if not entry then return nil end
redis.call('zadd', KEYS[1], ARGV[1] + 300, entry)
return {entry, redis.call('hincrby', KEYS[2], entry, 1)}
"""


def new_entry(headers, body, **state):
    return json.dumps({"key": uuid4().hex, "headers": headers, "body": body.decode(), **state})


@contextmanager
def reporting_outages():
    try:
        yield
    except redis.RedisError as error:
        raise SourceUnavailable(f"Redis raised {type(error).__name__}") from error


class RedisPublisher:
    supports_concurrent_publish = True

    def __init__(self, alias, options):
        self.redis = redis.Redis.from_url(options["URL"], socket_timeout=5)
        self.queue = options["QUEUE"]

    def publish(self, messages):
        outcome, reason = Outcome.CONFIRMED, ""
        try:
            self.redis.zadd(
                self.queue, {new_entry(*encode(each)): time.time() for each in messages}
            )
        except redis.RedisError as error:
            outcome, reason = Outcome.BROKER_DOWN, type(error).__name__
        return [Receipt(each.id, outcome, reason) for each in messages]

    def probe(self):
        try:
            self.redis.ping()
        except redis.RedisError as error:
            return type(error).__name__
        return ""

    def close(self):
        self.redis.close()

    @classmethod
    def check(cls, alias, options):
        missing = [name for name in ("URL", "QUEUE") if name not in options]
        return [(f"OUTBOX['PUBLISHERS'][{alias!r}] has no {name}.", "Add it.") for name in missing]

    def create_source(self, *, queues, prefetch):
        return RedisSource(self.redis, self.queue)


class RedisSource(Source):
    def __init__(self, client, queue):
        self.redis, self.name = client, queue
        self.fetch_counts, self.dead = f"{queue}:fetches", f"{queue}:dead"
        self.unsettled = set()

    def fetch(self, limit, timeout):
        with reporting_outages():
            found = self.redis.eval(FETCH, 2, self.name, self.fetch_counts, time.time())
        if found is None:
            time.sleep(min(timeout, 0.05))
            return []
        entry, fetches = found
        self.unsettled.add(entry)
        stored = json.loads(entry)
        item = Incoming(
            handle=entry,
            queue=self.name,
            headers=stored["headers"],
            body=stored["body"].encode(),
            failures=stored.get("failures", 0),
            redelivered=fetches > 1 or stored.get("redelivered", False),
        )
        return [item]

    def ack(self, item):
        with reporting_outages():
            self.redis.zrem(self.name, item.handle)
            self.redis.hdel(self.fetch_counts, item.handle)
        self.unsettled.discard(item.handle)

    def retry(self, item, delay, *, failures):
        copy = new_entry(item.headers, item.body, failures=failures, redelivered=item.redelivered)
        with reporting_outages():
            self.redis.zadd(self.name, {copy: time.time() + delay.total_seconds()})
        self.ack(item)

    def dead_letter(self, item, reason):
        with reporting_outages():
            self.redis.rpush(self.dead, new_entry(item.headers, item.body, reason=reason))
        self.ack(item)

    def close(self):
        # If Redis is down, the unsettled entries reappear after five minutes.
        with suppress(redis.RedisError), self.redis.pipeline() as pipeline:
            for entry in self.unsettled:
                pipeline.zadd(self.name, {entry: time.time()}, xx=True)
            pipeline.execute()
        self.redis.close()
