"""The receiver's Celery app."""

from celery import Celery
from django.conf import settings
from django.db.backends.signals import connection_created

from django_outbox.contrib.celery import add_periodic_tasks
from tests.faults.seeded.shop.receiver.holding import watch

app = Celery("receiver", broker=settings.BROKER)
app.conf.worker_hijack_root_logger = False
# Workers with one host name would compete for the exclusive queue of remote control.
app.conf.worker_enable_remote_control = False
app.conf.broker_connection_retry_on_startup = True
app.conf.imports = [f"{__package__}.tasks"]
if settings.SHOP.cluster:
    app.conf.task_default_queue_type = "quorum"
else:  # With quorum queues, a worker that reconnects tries a dead node for longer than this.
    app.conf.broker_heartbeat = 4
add_periodic_tasks(app)
connection_created.connect(watch)
