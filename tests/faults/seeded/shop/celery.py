"""The shop's Celery app and its consumer task, set up as in docs/howto/celery.md."""

import django
from celery import Celery
from django.conf import settings
from kombu import Exchange, Queue

django.setup()

from django_outbox.consumers.celery import ConsumerTask  # noqa: E402 - it needs Django
from tests.faults.seeded.shop.handling import handle  # noqa: E402 - it needs Django

app = Celery("shop", broker=settings.BROKER)
app.conf.task_default_queue = "work"
app.conf.task_queues = [
    Queue(
        "work",
        Exchange(""),
        routing_key="work",
        no_declare=True,
        queue_arguments={"x-queue-type": "quorum"},
    )
]
app.conf.worker_hijack_root_logger = False
app.conf.broker_connection_retry_on_startup = True
app.conf.broker_heartbeat = 4


@app.task(base=ConsumerTask, bind=True, name="shop.charge")
def charge(self, message):
    handle("celery", message)
