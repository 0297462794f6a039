"""A project whose Celery workers run the deliveries, with real workers and a real beat."""

import json
from uuid import uuid4

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.brokers.celery import compat
from tests.transports import woken_app


class Woken:
    def __init__(self, workers, app, conf, outbox):
        self.workers, self.app, self.outbox = workers, app, outbox
        self.diary, self.queue = workers.diary, app.conf.task_default_queue
        self.conf = conf
        """Further settings of the Celery app in the next process that is started."""

    def worker(self, *arguments, **environment):
        url = self.app.conf.broker_url
        more = {"CHILD_CONF": json.dumps(self.conf), "CHILD_HEARTBEAT": "0.3", **environment}
        return self.workers.celery(
            self.outbox, url, self.queue, *arguments, app=self.outbox["CELERY"]["APP"], **more
        )

    def beat(self, *arguments, **environment):
        schedule = f"--schedule={self.workers.folder / 'schedule'}"
        app = self.outbox["CELERY"]["APP"]
        return self.program("celery", "--app", app, "beat", schedule, *arguments, **environment)

    def program(self, *arguments, **environment):
        """Start ``python -m ARGUMENTS`` with the project's settings."""
        return self.workers._run(
            ["-m", *arguments],
            self.outbox,
            CHILD_BROKER=self.app.conf.broker_url,
            CHILD_QUEUE=self.queue,
            CHILD_CONF=json.dumps(self.conf),
            **environment,
        )

    def tick(self):
        """Do what beat does every five seconds."""
        self.app.send_task("django_outbox.tasks.relay")

    def send(self, topic, *payloads, **options):
        """Commit the events, and return their ids."""
        with transaction.atomic():
            return [str(enqueue(topic, each, **options).message_id) for each in payloads]

    def handled(self, times):
        """Wait until this many events have taken effect, and return their ids in that order."""
        self.diary.wait_for("handled", times=times)
        return [each["id"] for each in self.diary.entries("handled")]

    def waiting(self, queue=""):
        with self.app.connection_for_write() as connection:
            return compat.queue_length(connection, queue or self.queue)


@pytest.fixture
def woken(request, database, workers, outbox_settings, monkeypatch):
    """The project on Redis, or on the broker that the parameter names."""
    yield from project_of(woken_app, request, workers, outbox_settings, monkeypatch)


def project_of(module, request, workers, outbox_settings, monkeypatch, **celery):
    """Yield the ``Woken`` for the app of this module. ``celery`` has further keys of ``OUTBOX["CELERY"]``."""
    broker, queue, conf = getattr(request, "param", "redis"), f"woken-{uuid4().hex[:8]}", {}
    server = request.getfixturevalue("redis_server" if broker == "redis" else broker)
    if broker == "sqs":
        conf["broker_transport_options"] = {**server.options, "polling_interval": 0.1}
    app = module.make_app(server.url, task_default_queue=queue, **conf)
    monkeypatch.setattr(module, "app", app, raising=False)
    outbox = {"CELERY": {"APP": module.PATH, **celery}, "LEASE": 6, "CONFIRM_TIMEOUT": 1}
    request.getfixturevalue("settings").OUTBOX = outbox
    outbox_settings(ALERT_LAG=1)
    yield Woken(workers, app, conf, outbox)
    app.close()
    if broker == "rabbitmq":
        server.disconnect()
        server.channel.queue_delete(queue)
        server.channel.exchange_delete(queue)
