"""The Celery app of workers that read a queue of events beside their default queue."""

import json
import os

import django
from celery import Celery

from django_outbox.contrib.celery import add_consumer_queue, add_periodic_tasks

PATH = f"{__name__}:app"


def make_app(broker, **conf):
    """Return the app. The test's own process needs one too, to call tasks and to requeue dead letters."""
    from tests.transports.tasks import add_tasks

    app = Celery("queued", broker=broker, set_as_current="CHILD_BROKER" in os.environ)
    app.conf.update(worker_lost_wait=1, worker_hijack_root_logger=False, **conf)
    if "CHILD_NO_CONSUMERS" not in os.environ:
        add_tasks(app)
    return app


if "CHILD_BROKER" in os.environ:
    django.setup()
    from django_outbox.celery_workers.events import calls, queues

    vars(queues)["_INTERVAL"] = 0.3
    vars(calls)["_REVIEW"] = 0.3
    app = make_app(
        os.environ["CHILD_BROKER"],
        task_default_queue=os.environ["CHILD_QUEUE"],
        **json.loads(os.environ.get("CHILD_CONF", "{}")),
    )
    add_periodic_tasks(app)
    add_consumer_queue(app, os.environ["CHILD_EVENT_QUEUE"])
