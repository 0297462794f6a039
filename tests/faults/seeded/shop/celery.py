"""The shop's Celery app and its consumer task, which gets deliveries or messages from a publisher."""

import django
from celery import Celery
from django.conf import settings
from kombu import Exchange, Queue

django.setup()

from django_outbox.contrib.celery import (  # noqa: E402 - it needs Django
    ConsumerTask,
    add_consumer_queue,
    add_periodic_tasks,
)
from tests.faults.seeded.shop.handling import handle  # noqa: E402 - it needs Django

app = Celery("shop", broker=settings.BROKER)
add_periodic_tasks(app)
if settings.SHOP.woken:
    app.conf.task_queues = [Queue(name, Exchange(name), name) for name in ("celery", "mail")]
    app.conf.imports = [f"{__package__}.durable_tasks", f"{__package__}.backlog_tasks"]
else:
    add_consumer_queue(app, "work")
if settings.SHOP.results:
    app.conf.result_backend = settings.RESULT_BACKEND
    app.conf.task_track_started = True
    # Celery's own retries would hide a short outage.
    app.conf.result_backend_transport_options = {"retry_policy": {"max_retries": 1}}
app.conf.worker_hijack_root_logger = False
# Workers with one host name would compete for the exclusive queue of remote control.
app.conf.worker_enable_remote_control = False
app.conf.broker_connection_retry_on_startup = True
if settings.SHOP.scheduling:
    app.conf.imports = [*app.conf.imports, f"{__package__}.gated_tasks"]
    # These workers have names. On Redis, a full worker notices a broken connection only through this.
    app.conf.worker_enable_remote_control = True
    app.conf.worker_enable_prefetch_count_reduction = settings.SHOP.reduces_prefetch
else:
    app.conf.broker_heartbeat = 4
if settings.SHOP.priorities:
    app.conf.task_queue_max_priority = 9
if settings.SHOP.prefetch == "late":
    app.conf.task_acks_late = True
    app.conf.worker_prefetch_multiplier = 1
if settings.SHOP.prefetch == "disabled":
    app.conf.worker_disable_prefetch = True


@app.task(
    base=ConsumerTask,
    bind=True,
    name="shop.charge",
    consumer_name="celery",
    topics=["charge.*"] if settings.SHOP.woken else [],
)
def charge(self, message):
    handle("celery", message)
