"""The Celery app in bench_pressure.py. Each topic has two consumers, which insert a row for each call."""

import json
import os
import time
from types import SimpleNamespace

from celery import Celery
from django.db import connection

from django_outbox.consumers import consumer
from django_outbox.contrib.celery import add_periodic_tasks

RUN = SimpleNamespace(**json.loads(os.environ["BENCH_RUN"]))

app = Celery("pressure", broker=RUN.broker, task_ignore_result=True)
add_periodic_tasks(app)


def record(received):
    messages = received if RUN.batch else [received]
    delay = 1000 * (time.time() - messages[0].payload["sent_at"])
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect VALUES (%s, %s)", [len(messages), delay])


for number in range(2 * RUN.topics):
    consumer(f"topic{number // 2}.*", name=f"consumer{number}", batch=RUN.batch)(record)
