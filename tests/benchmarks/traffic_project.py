"""The Celery app in bench_traffic.py. Every process that imports it counts its queries and connections."""

import json
import os
import time
from functools import partial
from types import SimpleNamespace

from celery import Celery
from django.db import connection, transaction
from django.db.backends.signals import connection_created

RUN = SimpleNamespace(**json.loads(os.environ["BENCH_RUN"]))
HAS_EVENTS = RUN.way == "outbox" and not getattr(RUN, "durable", False)
#: All processes append "q" to this file for each query, and "c" for each connection.
TALLY = f"{RUN.folder}/tally"
_tally = os.open(TALLY, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

app = Celery("traffic", broker=RUN.broker, task_ignore_result=True)
if RUN.reuse:
    app.conf.update(CELERY_DB_REUSE_MAX=1_000_000)


def tally_query(execute, sql, params, many, context):
    os.write(_tally, b"q")
    return execute(sql, params, many, context)


def tally_connection(connection, **kwargs):
    os.write(_tally, b"c")
    if tally_query not in connection.execute_wrappers:
        # At the front, because a block of execute_wrapper() removes the last one when it ends.
        connection.execute_wrappers.insert(0, tally_query)


connection_created.connect(tally_connection)


def record(task, number, sent_at):
    with connection.cursor() as cursor:
        milliseconds = 1000 * (time.time() - sent_at)
        cursor.execute("INSERT INTO effect VALUES (%s, %s, %s)", [task, number, milliseconds])


@app.task(name="other")
def other(number, sent_at):
    record("other", number, sent_at)


def consume(task, event):
    payload = event.payload if HAS_EVENTS else event
    if payload["fails_once"] and task.request.retries == 0:
        raise task.retry(countdown=1)
    time.sleep(RUN.handler_seconds)
    record(task.name, payload["number"], payload["sent_at"])


options = {"acks_late": True}
if RUN.way == "outbox":  # The plain project must not even import the package.
    import django_outbox
    from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks

    add_periodic_tasks(app)
if HAS_EVENTS:
    options = {"base": ConsumerTask, "topics": ["order.*"]}
CONSUMERS = [app.task(consume, name=f"task{n}", bind=True, **options) for n in range(RUN.consumers)]


def commit_event(number, order, fails_once):
    payload = {
        "number": number,
        "sent_at": time.time(),
        "fails_once": fails_once,
        "text": "x" * 250,
    }
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO invoice VALUES (%s)", [number])
        if HAS_EVENTS:
            django_outbox.enqueue("order.changed", payload, aggregate=("order", order))
        elif RUN.way == "outbox":
            for each in CONSUMERS:
                each.delay(payload)
        else:
            for each in CONSUMERS:
                transaction.on_commit(partial(each.delay, payload))
