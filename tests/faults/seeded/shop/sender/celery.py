"""The sender's Celery app. It has no workers, because ``outbox_relay`` sends the events."""

from celery import Celery
from django.conf import settings

from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("sender", broker=settings.BROKER)
app.conf.task_default_queue = "sender-tasks"
app.conf.broker_heartbeat = 4
if settings.SHOP.cluster:
    app.conf.task_default_queue_type = "quorum"
add_periodic_tasks(app)
