"""The Celery app in bench_pressure.py. Each topic has two consumers or two tasks, which insert a row for each call."""

import json
import os
import time
from pathlib import Path
from types import SimpleNamespace

from celery import Celery
from django.db import connection

from django_outbox.consumers import consumer
from django_outbox.contrib.celery import add_periodic_tasks

RUN = SimpleNamespace(**json.loads(os.environ["BENCH_RUN"]))
ENDS = Path(RUN.folder, "ends")

app = Celery("pressure", broker=RUN.broker, task_ignore_result=True)
if RUN.way != "plain":
    add_periodic_tasks(app)
if RUN.way == "durable" and RUN.ages:  # Reconnecting would hide the cost of the queries.
    app.conf.CELERY_DB_REUSE_MAX = 1_000_000


def record(received):
    messages = received if RUN.batch else [received]
    insert(messages[0].payload["sent_at"], len(messages))


def insert(sent_at, count=1):
    delay = 1000 * (time.time() - sent_at)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect VALUES (%s, %s)", [count, delay])


@app.task(name="sleep")
def sleep():
    time.sleep(1)
    with ENDS.open("a") as ends:
        ends.write(f"{time.time()}\n")


for number in range(2 * RUN.topics):
    if RUN.way == "events":
        consumer(f"topic{number // 2}.*", name=f"consumer{number}", batch=RUN.batch)(record)
    else:
        app.task(name=f"task{number}")(insert)
