"""The tasks of the standing backlog, and the script that calls them. See ``../backlog.py``."""

import os
import random
import sys
import threading
import time
from pathlib import Path

from django.conf import settings
from django.db import transaction

from tests.faults.seeded.backlog import REMOVED_CALLS, backlog_length, series_of
from tests.faults.seeded.options import REMOVED_TASK
from tests.faults.seeded.shop.celery import app
from tests.faults.seeded.shop.durable_tasks import IN_GEVENT, make_call

_FOLDER = Path(os.environ["SHOP_CALLS"]).parent
_SECONDS = 0.3


def work(series, number):
    is_thread = threading.current_thread() is not threading.main_thread()
    worker = os.getpid() if is_thread else os.getppid()
    process = "gevent" if IN_GEVENT else f"{worker}/{threading.get_native_id()}"
    with (_FOLDER / "backlog").open("a") as starts:
        starts.write(f"{series} {number} {process} {time.time():.3f}\n")
    time.sleep(_SECONDS)


@app.task(name="backlog.ordinary" if settings.SHOP.durable_backlog else "direct.backlog")
def ordinary(number):
    if (_FOLDER / "busy").exists():
        work("ordinary", number)
        ordinary.delay(number)  # The queue keeps its length.


ordered = app.task(work, name="backlog.ordered")
LIMITED = {
    "max_concurrency": app.task(work, name="backlog.alone", max_concurrency=1),
    "max_rate": app.task(work, name="backlog.paced", max_rate="5/s"),
}


def call_next(series, number):
    if series in LIMITED:
        LIMITED[series].delay(series, number)
    else:
        ordered.apply_async([series, number], headers={"outbox-order-key": series})


@transaction.atomic
def fill_queue(dice):
    if (_FOLDER / "removed").exists():
        for _ in range(REMOVED_CALLS):
            make_call(dice, REMOVED_TASK).delay()
    for number in range(backlog_length(settings.SHOP)):
        ordinary.delay(number)


def main(stage):
    dice = random.Random(f"backlog {settings.SHOP.seed}")
    if stage == "trickle":
        fill_queue(dice)
    names, length = series_of(settings.SHOP, stage)
    with transaction.atomic():
        for number in range(length):
            for series in dice.sample(names, len(names)):
                call_next(series, number)


if __name__ == "__main__":
    main(sys.argv[1])
