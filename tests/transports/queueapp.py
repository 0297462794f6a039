"""The Celery app of workers that read a queue of events beside their default queue."""

from __future__ import annotations

import os

from celery import Celery
from kombu import Queue

from django_outbox.contrib.celery import add_consumer_queue

QUEUE = os.environ["CHILD_QUEUE"]

app = Celery("tests.transports", broker=os.environ["CHILD_BROKER"], backend=None)
app.conf.update(
    task_default_queue=f"tasks.{QUEUE}",
    task_queues=[Queue(f"tasks.{QUEUE}", auto_delete=True)],
    worker_prefetch_multiplier=1,
    worker_enable_remote_control=False,
    worker_hijack_root_logger=False,
    worker_redirect_stdouts=False,
    broker_connection_retry_on_startup=True,
    imports=os.environ.get("CHILD_IMPORTS", "tests.transports.tasks").split(),
)
add_consumer_queue(app, QUEUE)


@app.on_after_finalize.connect
def _check_often(**kwargs: object) -> None:
    from django_outbox.celery_workers.events import queues

    vars(queues)["_INTERVAL"] = 0.3
