"""The task that every worker runs."""

import os
import time

from django.conf import settings
from django.db import connection, transaction

WAIT = float(os.environ.get("BENCH_WAIT", "0"))


def insert(number):
    if WAIT:
        time.sleep(WAIT)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink (number) VALUES (%s)", [number])


if settings.WORKER == "procrastinate":
    from procrastinate.contrib.django import app

    submit = app.task(insert).defer
else:
    from django.tasks import task

    insert = task(insert)
    submit = insert.enqueue


def fill(count):
    with transaction.atomic():
        for number in range(count):
            submit(number=number)


def trickle(count, rate):
    began = time.monotonic()
    for number in range(count):
        time.sleep(max(began + number / rate - time.monotonic(), 0))
        with transaction.atomic():
            submit(number=number)
