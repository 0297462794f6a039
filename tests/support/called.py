"""A project whose events arrive as calls of consumer tasks, through Celery's own consumer in real workers."""

import json
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import pytest
from django.db import connection
from kombu import Producer

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.operations.monitoring.backlog import close_monitors
from tests.support.plants import Plant
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until
from tests.support.woken import Woken, project_of
from tests.testapp.models import LedgerEntry
from tests.transports import queueapp

BOOK = "ledger.book"
#: What a worker logs when it cannot store a message.
HOLDING = "cannot store a message"


def on_brokers(*brokers):
    """Run the test with ``called`` on these brokers. "rabbitmq" has a classic queue, unlike "quorum"."""
    return pytest.mark.parametrize("called", brokers, indirect=True)


class Called(Woken):
    """``events`` is the queue of the calls. On RabbitMQ, ``plant`` has declared it."""

    def __init__(self, project, plant):
        super().__init__(project.workers, project.app, project.conf, project.outbox)
        self.plant = plant
        self.events = plant.queue if plant else f"{self.queue}-events"

    def worker(self, *arguments, url="", **environment):
        """Start a worker, which reaches the broker at ``url`` if that is given."""
        if self.plant and self.plant.topology.queues[0].kind == "quorum":
            arguments += ("-Q", f"{self.events},{self.queue}")
        more = {"CHILD_CONF": json.dumps(self.conf), "CHILD_HEARTBEAT": "0.3", **environment}
        return self.workers.celery(
            self.outbox,
            url or self.app.conf.broker_url,
            self.queue,
            *arguments,
            app=queueapp.PATH,
            CHILD_EVENT_QUEUE=self.events,
            **more,
        )

    def use_transport_options(self, **options):
        """Give these options to the test's app, and to the workers that are started afterwards."""
        self.conf["broker_transport_options"] = options
        self.app.conf.broker_transport_options = options

    def call(self, *messages, task=BOOK, **headers):
        """Send the events as a ``CeleryPublisher`` does, and return their ids."""
        for message in messages:
            call = to_celery(message, task)
            self.publish(call.body.encode(), {**call.headers, **headers})
        return [str(each.id) for each in messages]

    def publish(self, body, headers, content_type="application/json", **options):
        # A connection of the pool may be one that an earlier test has had closed.
        with self.app.connection_for_write() as broker:
            Producer(broker.default_channel, auto_declare=False).publish(
                body,
                routing_key=self.events,
                headers=headers,
                content_type=content_type,
                content_encoding="utf-8",
                **options,
            )

    def wait(self, condition, what):
        """Wait for the condition while beat runs."""
        wait_until(lambda: condition() or self.tick(), what, every=0.5)

    def attempts(self, message):
        return [each["attempt"] for each in self.diary.entries("handling", message.id)]

    @staticmethod
    def booked():
        """Return the ids of the events that have taken effect, in that order."""
        return list(LedgerEntry.objects.order_by("id").values_list("reference", flat=True))

    @contextmanager
    def worker_behind_proxies(self, *arguments):
        """Yield a worker, and the proxies through which it reaches the database and the broker."""
        address = connection.settings_dict
        url = urlsplit(self.app.conf.broker_url)
        with (
            TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as database,
            TcpProxy(url.hostname, url.port or 5672) as broker,
        ):
            user, at, _ = url.netloc.rpartition("@")
            worker = self.worker(
                *arguments,
                url=url._replace(netloc=f"{user}{at}127.0.0.1:{broker.port}").geturl(),
                database={"HOST": "127.0.0.1", "PORT": database.port},
            )
            yield worker, database, broker


@contextmanager
def called_project(request, broker, **queue_options):
    """Yield the ``Called`` on this broker. On RabbitMQ, ``queue_options`` describe the queue of the events."""
    workers, outbox_settings, monkeypatch = map(
        request.getfixturevalue, ["workers", "outbox_settings", "monkeypatch"]
    )
    request.param = "rabbitmq" if broker == "quorum" else broker
    with ExitStack() as stack:
        project = stack.enter_context(
            contextmanager(project_of)(queueapp, request, workers, outbox_settings, monkeypatch)
        )
        stack.callback(close_monitors)
        more = {"CONSUMERS": {"BACKOFF_BASE": 0.02, "BACKOFF_CAP": 0.1}}
        plant = None
        if request.param == "rabbitmq":
            kind = "quorum" if broker == "quorum" else "classic"
            plant = Plant(request.getfixturevalue("rabbitmq"), TYPE=kind, **queue_options)
            stack.callback(plant.remove)
            more["TOPOLOGY"] = plant.settings
        project.outbox.update(more)
        outbox_settings(**more)
        yield Called(project, plant)


@pytest.fixture
def called(request, database, workers):
    """The project on Redis, or on the broker that the parameter names."""
    with called_project(request, getattr(request, "param", "redis")) as project:
        yield project
