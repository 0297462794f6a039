"""The Celery app in bench_celery.py, with one task for each way to hand over work."""

import os
import time
from functools import partial

from celery import Celery
from django.db import connection, transaction

import django_outbox
from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks

app = Celery("bench", broker=os.environ["BENCH_BROKER"])
app.conf.update(task_default_queue=os.environ["BENCH_QUEUE"], task_ignore_result=True)
if os.environ["BENCH_REUSE"]:
    app.conf.update(CELERY_DB_REUSE_MAX=1_000_000)
add_periodic_tasks(app)


def insert(way, payload):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink VALUES (%s, %s)", [way, time.time() - payload["at"]])


@app.task(base=ConsumerTask, topics=["invoice.*"])
def consumer(message):
    insert("outbox", message.payload)


@app.task(name="durable", acks_late=True)
def durable(payload):
    insert("outbox", payload)


@app.task(acks_late=True)
def plain(payload):
    insert("plain", payload)


@app.task
def hold():
    with transaction.atomic():
        connection.cursor().execute("SELECT pg_advisory_xact_lock(1)")


def payload():
    return {"at": time.time(), "text": "x" * 250}


WAYS = {
    "outbox": lambda: django_outbox.enqueue("invoice.issued", payload()),
    "plain": lambda: transaction.on_commit(partial(plain.delay, payload())),
}
if os.environ["BENCH_DURABLE"]:
    WAYS["outbox"] = lambda: durable.delay(payload())
if os.environ["BENCH_DURABLE"] == "limited":  # For bench_call_options.py

    @app.task(name="durable.limited", acks_late=True, max_concurrency=10)
    def limited(payload):
        insert("outbox", payload)
