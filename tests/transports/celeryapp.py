"""The Celery app of a worker that runs only the package's tasks, from an existing quorum queue."""

from __future__ import annotations

import os

import django

django.setup()

from celery import Celery  # noqa: E402 - settings first
from kombu import Exchange, Queue  # noqa: E402

QUEUE = os.environ.get("CHILD_QUEUE", "celery")
#: Celery has to know the queue's type, because quorum queues have no global prefetch.
KIND = {"x-queue-type": "quorum"}

app = Celery("tests.transports", broker=os.environ["CHILD_BROKER"], backend=None)
app.conf.update(
    task_default_queue=QUEUE,
    task_queues=[
        Queue(QUEUE, Exchange(""), routing_key=QUEUE, no_declare=True, queue_arguments=KIND)
    ],
    task_create_missing_queues=False,
    worker_hijack_root_logger=False,
    worker_redirect_stdouts=False,
    broker_connection_retry_on_startup=True,
    imports=["django_outbox.tasks"],
)
