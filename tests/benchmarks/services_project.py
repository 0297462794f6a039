"""The Celery app of both services in bench_services.py. As a program, it commits the sender's events."""

import random
import sys
import time
from functools import partial

import django
from celery import Celery
from django.db import connection, transaction

from tests.benchmarks.services_settings import RUN

AGGREGATES = 500

app = Celery("services", broker=RUN.broker, task_ignore_result=True)
app.conf.task_default_queue = f"{RUN.queue}.{RUN.service}"
if RUN.reuse:
    app.conf.update(CELERY_DB_REUSE_MAX=1_000_000)


def book(event):
    payload = event.payload if RUN.way == "outbox" else event
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect VALUES (%s, %s)", [payload["sent_at"], time.time()])


if RUN.way == "plain":
    book = app.task(book, name="book", acks_late=True, queue=f"{RUN.queue}.receiver")
else:  # The plain project must not even import the package.
    import django_outbox
    from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks

    add_periodic_tasks(app)
    if RUN.service == "receiver":
        book = app.task(book, name="book", base=ConsumerTask, topics=["order.*"])


def commit_events(number, rate):
    """Commit the events at random intervals, or without a pause if the rate is 0."""
    dice = random.Random(number)
    moment = time.monotonic()
    for _ in range(number):
        if rate:
            moment += dice.expovariate(rate)
            time.sleep(max(moment - time.monotonic(), 0))
        order = dice.randrange(AGGREGATES)
        payload = {"sent_at": time.time(), "text": "x" * 250}
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO invoice VALUES (%s)", [order])
            if RUN.way == "plain":
                transaction.on_commit(partial(book.delay, payload))
            else:
                django_outbox.enqueue("order.changed", payload, aggregate=("order", order))


if __name__ == "__main__":
    django.setup()
    commit_events(*map(int, sys.argv[1:]))
