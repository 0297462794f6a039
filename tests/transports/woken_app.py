"""A Celery app whose workers run the deliveries, as in docs/howto/workers.md."""

import json
import os
from pathlib import Path

import django
from celery import Celery

from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks
from tests.support.threads import wait_until

PATH = f"{__name__}:app"


def act(message):
    from tests.transports import behaviour

    behaviour.act(message)


def make_app(broker, **conf):
    """Return the app. The test's own process needs one too, to send wake-ups and to name queues."""
    app = Celery("woken", broker=broker, set_as_current="CHILD_BROKER" in os.environ)
    app.conf.update(worker_lost_wait=1, worker_hijack_root_logger=False, **conf)

    def consumer(name, **options):
        if "CHILD_NO_CONSUMERS" in os.environ:
            return
        topics = [f"{name}.*"]
        app.task(base=ConsumerTask, name=name, topics=topics, shared=False, **options)(act)

    consumer("order", max_attempts=3, retry_schedule=[0.2])
    consumer("limited", rate_limit="20/m")
    consumer("timed", max_attempts=2, soft_time_limit=2, time_limit=3, retry_schedule=[0.2])
    consumer("routed")
    if "CHILD_NAMED" in os.environ:
        app.task(base=ConsumerTask, name=os.environ["CHILD_NAMED"], shared=False)(act)
    if options := os.environ.get("CHILD_TASK"):
        app.task(base=ConsumerTask, shared=False, **json.loads(options))(act)
    app.conf.task_routes = {"routed": {"queue": f"{app.conf.task_default_queue}-apart"}}

    @app.task(name="plain", shared=False)
    def plain(path):
        """Write down how many lines the diary had when this task ran."""
        with open(os.environ["CHILD_DIARY"]) as diary, open(path, "w") as file:  # noqa: PTH123 - short
            file.write(diary.read())

    @app.task(name="reports.export", shared=False)
    def export(path):
        wait_until(Path(path).exists, "the test lets the task finish", every=0.1)

    return app


if "CHILD_BROKER" in os.environ:
    django.setup()
    app = make_app(
        os.environ["CHILD_BROKER"],
        task_default_queue=os.environ["CHILD_QUEUE"],
        **json.loads(os.environ.get("CHILD_CONF", "{}")),
    )
    add_periodic_tasks(app, ticks="CHILD_NO_TICKS" not in os.environ)
    if "CHILD_PRUNE_SLICE" in os.environ:
        from django_outbox.celery_workers.passes import pruning

        pruning.CALL_SECONDS = float(os.environ["CHILD_PRUNE_SLICE"])
    if os.environ.get("CHILD_WEBHOOKS"):
        from tests.support.webhooks import event_types

        (declared := event_types()).__enter__()
