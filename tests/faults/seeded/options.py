"""How the shop is configured and deployed in one schedule."""

import itertools
import random
from dataclasses import dataclass, replace

import celery
import django

#: The attempts after which relays and consumers mark a message as dead.
MAX_ATTEMPTS = 6
#: How often a durable task may call ``self.retry()``.
RETRIES = 2
#: How many tasks a Celery worker runs at once, for each kind of pool.
POOL_SIZES = {"prefork": 2, "threads": 2, "gevent": 8}
#: The durable task that the workers lack while the file ``removed`` exists at their start.
REMOVED_TASK = "new"
#: The value of the one personal field. It must appear only in handlers and at endpoints with a grant.
MARKER = "Marker-402719553861"
#: The topics that the shop sends to the other service, if there is one.
SENT_TOPICS = ("order.changed", "order.flagged", "charge.due")
#: The receiver's ``ALERT_LAG`` on a cluster, in seconds.
ALERT_LAG = 2
_NOT_WITH_TWO_SERVICES = {
    **dict.fromkeys(["combined", "drop_stale", "tasks", "webhooks", "celery", "unruly"], False),
    **dict.fromkeys(["max_messages", "batch", "processes"]),
    "partitions": 0,
}


@dataclass(frozen=True)
class Options:
    seed: int
    transport: str
    """Where the consumers get their messages: ``database``, ``rabbitmq``, or the ``inbox`` of another service."""
    combined: bool
    """Whether ``outbox_consume --relay`` replaces the separate relays and webhook senders."""
    concurrency: int
    max_messages: int | None
    batch: int | None
    """The batch size of the consumer ``ledger``."""
    drop_stale: bool
    """Whether the consumer ``latest`` exists."""
    tasks: bool
    webhooks: bool
    broker: bool
    """Whether order events are sent to RabbitMQ, whatever the transport is."""
    partitions: int
    """The partitions of the queue ``ledger``. Without them, RabbitMQ does not keep the order."""
    celery: bool
    """Whether a ``CeleryPublisher`` sends charges to a worker, which stores and handles them."""
    wakeup: str
    repeatable_read: bool
    """Whether MariaDB uses its own default isolation level instead of Django's."""
    retention: int
    """The seconds for which published messages are kept."""
    large_payloads: bool
    handler_seconds: float
    unruly: bool
    """Whether some handlers hang, log, start programs, fork or close their connection. Handlers then have a time limit."""
    processes: int | None
    woken: bool = False
    """Whether Celery's workers run the relay, the consumers and the webhook sender, and also durable tasks. No seed chooses this."""
    redis: bool = False
    """Whether these workers use Redis. The schedule then has no RabbitMQ."""
    gevent: bool = False
    """Whether the second of these workers uses gevent instead of prefork."""
    results: bool = False
    """Whether these workers store results, in a Redis server that is not their broker."""
    beat: bool = True
    """Whether beat runs beside these workers. No seed turns it off."""
    backlog: bool = False
    """Whether these workers run a standing backlog before the faults. See ``backlog.py``."""
    quorum: bool = False
    """Whether the queue between two services is a quorum queue."""
    cloud_events: bool = False
    """Whether ``SEND_TO`` has a list of topics, instead of a dict that names a task."""
    cluster: bool = False
    """Whether two services use three nodes of RabbitMQ 4, and go through ``outages.py``. No seed chooses this."""
    scheduling: bool = False
    """Whether the scenes in ``scheduling.py`` replace the traffic and the faults. No seed chooses this."""
    pool: str = "prefork"
    """The pool of Celery's workers, unless they use gevent. Only those scenes use ``threads``."""
    prefetch: str = "default"
    """Celery's ``default``, ``late`` for ``acks_late`` with a multiplier of 1, or ``disabled``."""
    replaced: str = ""
    """What the workers of those scenes replace: a ``process`` of the pool, or their ``connection``."""
    tie: str = "order"
    """What ties the calls of those scenes to each other: the ``order`` header, or the name of a limit."""
    has_room: bool = True
    """Whether the busy worker of those scenes can prefetch further messages, if it prefetches at all."""
    durable_backlog: bool = True
    """Whether the ordinary calls of the standing backlog are durable."""
    priorities: bool = False
    """Whether the queues of those scenes have priorities. On Redis, they always have."""
    mutations: tuple[str, ...] = ()
    """The deliberate bugs from ``shop/mutations.py``."""

    @property
    def lease(self):
        """Return the seconds for which work is leased. A broker's timeouts must fit into half of that."""
        return 8 if self.broker or self.redis else 4

    @property
    def pools(self):
        """Return the pool of each Celery worker in a schedule with ``woken`` or two services."""
        return self.pool, "gevent" if self.gevent else self.pool

    @property
    def prefetches(self):
        """Return whether these workers hold more messages than they can start."""
        return self.prefetch == "default"

    @property
    def reduces_prefetch(self):
        """Return whether these workers prefetch less after a reconnect, as is Celery's default.

        Celery restores the limit in a thread of the pool, where it can wait forever for RabbitMQ's answer.
        """
        return self.redis or self.pool != "threads"

    @property
    def slots(self):
        """Return how many tasks these workers run at once."""
        return sum(POOL_SIZES[each] for each in self.pools)

    @property
    def on_database(self):
        return self.transport == "database"

    @property
    def has_two_services(self):
        return self.transport == "inbox"


def choose(seed, transport, overrides):
    """Return the options for this seed, with those in ``overrides`` replaced."""
    dice = random.Random(f"options {seed}")
    on_database = transport == "database"
    chosen = Options(
        seed=seed,
        transport=transport,
        combined=dice.random() < 0.35,
        concurrency=dice.choice([1, 3]),
        max_messages=dice.choice([None, None, None, 100]),
        batch=dice.choice([None, 20]),
        drop_stale=dice.random() < 0.4,
        tasks=dice.random() < 0.6 and django.VERSION >= (6, 0),
        webhooks=dice.random() < 0.6,
        broker=dice.random() < 0.3 or not on_database,
        partitions=dice.choice([0, 3]) * (not on_database),
        celery=dice.random() < 0.4 and not on_database,
        wakeup=dice.choice(["poll", "auto"]),
        repeatable_read=dice.random() < 0.3,
        retention=dice.choice([0, 8, 600]),
        large_payloads=dice.random() < 0.3,
        handler_seconds=dice.choice([0.001, 0.02, 0.04]),
        unruly=dice.random() < 0.5,
        processes=dice.choice([None, None, 1, 2]),
    )
    if overrides.get("woken") or overrides.get("scheduling"):
        # Celery's prefork processes may not start processes of their own.
        broker = not overrides.get("redis")
        chosen = replace(chosen, broker=broker, unruly=False, processes=None, combined=False)
        chosen = replace(chosen, gevent=dice.random() < 0.5, results=dice.random() < 0.5)
        chosen = replace(chosen, backlog=True)
    if overrides.get("scheduling"):
        chosen = _with_scheduling(chosen, dice, overrides)
    if chosen.has_two_services:
        chosen = replace(chosen, **_NOT_WITH_TWO_SERVICES, gevent=dice.random() < 0.3)
        # Four consecutive seeds cover all combinations.
        chosen = replace(chosen, quorum=seed % 2 == 1, cloud_events=seed % 4 in (1, 2))
    if overrides.get("cluster"):  # Only a CloudEvent can wait for a task that handles its topic.
        chosen = replace(chosen, quorum=True, cloud_events=True)
    return replace(chosen, **overrides)


def _with_scheduling(chosen, dice, overrides):
    """Add the options of ``scheduling.py``. Consecutive seeds cover all kinds of workers, and all ties."""
    is_redis = overrides.get("redis", False)
    prefetching = ["default", "late"]
    if is_redis and celery.VERSION >= (5, 6):
        prefetching.append("disabled")
    pools = [("prefork", "process"), ("threads", "connection"), ("prefork", "connection")]
    workers = list(itertools.product(prefetching, pools))
    prefetch, (pool, replaced) = workers[chosen.seed % len(workers)]
    if overrides.get("pool") == "threads":  # This pool has no processes to replace.
        replaced = "connection"
    ties = ["max_concurrency", "order", "max_rate", "rate_limit"]
    return replace(
        chosen,
        woken=True,
        gevent=False,
        results=False,
        beat=False,
        pool=pool,
        prefetch=prefetch,
        replaced=replaced,
        tie=ties[chosen.seed % len(ties)],
        has_room=dice.random() < 0.5,
        durable_backlog=dice.random() < 0.5,
        priorities=dice.random() < 0.5 or is_redis,
    )
