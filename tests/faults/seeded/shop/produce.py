"""Run business transactions in two threads until the process is killed. Some of them are rolled back."""

import random
import threading
import time
from contextlib import suppress
from datetime import timedelta

import django
from django.conf import settings
from django.db import DatabaseError, InterfaceError, connection, transaction
from django.utils import timezone

django.setup()

from django_outbox import Event, enqueue, enqueue_many  # noqa: E402 - it needs Django
from django_outbox.models import Delivery, OutboxMessage  # noqa: E402 - it needs Django
from tests.faults.seeded.options import MARKER  # noqa: E402 - it needs Django
from tests.faults.seeded.shop.models import ORDERS, Change, Order  # noqa: E402 - it needs Django

SHOP = settings.SHOP
#: The producer pauses at this backlog, so that a slow machine does not need minutes to catch up.
MOST_BACKLOG = 80
#: The relative frequency of each behaviour that an event asks of its handler.
FATES = {"good": 86, "flaky": 6, "postponed": 4, "failing": 2, "rejected": 2}
if SHOP.unruly:
    FATES |= {"sleeping": 1, "computing": 0.5, "querying": 0.5, "forking": 3, "closing": 3}
    # More threads can bear more time limits. Only a supervisor ends programs.
    FATES |= {"logging": SHOP.concurrency, "converting": SHOP.concurrency * bool(SHOP.processes)}
TOPICS = {
    "order.changed": 75,
    "order.flagged": 25,
    "void.changed": 0.5,
    "charge.due": 30 * (SHOP.celery or SHOP.woken or SHOP.cluster),
}
#: The most seconds between two transactions of a thread. The outages of a cluster take minutes.
LONGEST_PAUSE = 5 if SHOP.cluster else 1.4


class Rollback(Exception):
    pass


def pick(weights, dice):
    return dice.choices(list(weights), list(weights.values()))[0]


def next_event(order, dice):
    order.version += 1
    order.save()
    payload = {
        "fate": pick(FATES, dice),
        "customer": MARKER,
        "account": order.pk % 3,
        "order": order.pk,
    }
    if SHOP.large_payloads and dice.random() < 0.1:
        payload["filler"] = "." * 50_000
    return Event(pick(TOPICS, dice), payload, aggregate=("order", order.pk), sequence=order.version)


def change(orders, dice):
    """Give each order a new version, and enqueue the events that announce it."""
    announce([next_event(order, dice) for order in orders])


def announce(events):
    """Enqueue the events, and record them for the oracle."""
    if len(events) > 3:
        rows = enqueue_many(events)
    else:
        rows = [
            enqueue(each.topic, each.payload, aggregate=each.aggregate, sequence=each.sequence)
            for each in events
        ]
    Change.objects.bulk_create(
        Change(
            message_id=row.message_id,
            topic=event.topic,
            fate=event.payload["fate"],
            account=event.payload["account"],
            aggregate=event.payload["order"],
            sequence=event.sequence,
        )
        for row, event in zip(rows, events, strict=True)
    )


def enqueue_task(dice):
    from tests.faults.seeded.shop.django_tasks import invoice

    fate = pick(FATES, dice)
    run_after = timezone.now() + timedelta(seconds=1) if dice.random() < 0.2 else None
    priority = dice.choice([0, 0, 10]) if SHOP.on_database else 0  # A broker has no priorities.
    task = invoice.using(priority=priority, run_after=run_after)
    Change.objects.create(message_id=task.enqueue(fate, MARKER).id, topic="task", fate=fate)


def call_durable_tasks(order, dice):
    from tests.faults.seeded.shop.durable_tasks import call_tasks

    with suppress(Rollback), transaction.atomic():
        call_tasks(order, dice)
        if dice.random() < 0.1:
            raise Rollback


def transact(dice):
    count = 20 if dice.random() < 0.04 else dice.choice([1, 1, 1, 2, 3, 6])
    with suppress(Rollback), transaction.atomic():
        chosen = dice.sample(range(1, ORDERS + 1), count)
        orders = list(Order.objects.select_for_update().filter(pk__in=chosen).order_by("pk"))
        change(orders, dice)
        if dice.random() < 0.1:
            with suppress(Rollback), transaction.atomic():
                change(orders, dice)
                raise Rollback
            for order in orders:
                order.version -= 1
        for _ in range(dice.choice([0, 0, 1, 3])):
            change(orders[:1], dice)
        for _ in range(dice.choice([0, 1, 3]) * SHOP.tasks):
            enqueue_task(dice)
        for _ in range(dice.choice([1, 2, 3]) if SHOP.woken else 0):
            call_durable_tasks(orders[0], dice)
        if dice.random() < 0.1:
            raise Rollback


def backlog():
    """Return roughly how many deliveries are waiting. Each message in the outbox becomes about three."""
    deliveries = Delivery.objects.filter(status__in=["pending", "blocked"])
    return deliveries.count() + 3 * OutboxMessage.objects.filter(status="pending").count()


def produce(seed):
    dice = random.Random(seed)
    while True:
        try:
            if backlog() < MOST_BACKLOG:
                transact(dice)
        except DatabaseError, InterfaceError:
            connection.close()
        time.sleep(dice.uniform(0, LONGEST_PAUSE))


if __name__ == "__main__":
    threading.Thread(target=produce, args=[f"{SHOP.seed}-1"], daemon=True).start()
    produce(f"{SHOP.seed}-0")
