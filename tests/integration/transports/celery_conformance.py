"""The conformance suite on Celery's own loop. test_conformance_rabbitmq.py runs it in another process."""

import json
import sys

import pika
import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery.contrib.testing.worker import test_worker_started as worker_started
from celery.signals import task_postrun
from django.db import connections

from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask, add_consumer_queue, add_periodic_tasks
from django_outbox.models import Delivery, StoredDeadLetter
from django_outbox.testing import TransportConformance
from tests.support.plants import Plant
from tests.support.threads import PATIENCE, wait_until

pytestmark = pytest.mark.usefixtures("database")


@task_postrun.connect
def close_connections(**kwargs):
    connections.close_all()


@worker_started.connect
def wake_often(worker, **kwargs):
    """An idle worker would notice its shutdown only after ten seconds."""
    worker.timer.call_repeatedly(0.05, lambda: None)


class TestCelery(TransportConformance):
    """tests/faults/test_celery_consumers.py kills real workers for the cases that are skipped here."""

    keeps_order = True
    timeout = PATIENCE

    @pytest.fixture(autouse=True)
    def project(self, rabbitmq, settings, monkeypatch):
        self.plant = Plant(rabbitmq, TYPE="classic")
        default = f"{self.plant.queue}.tasks"
        self.app = Celery(broker=rabbitmq.url, set_as_current=False, fixups=[])
        self.app.conf.update(task_default_queue=default, worker_enable_remote_control=False)
        monkeypatch.setattr(sys.modules[__name__], "app", self.app, raising=False)
        settings.OUTBOX = {
            "SOURCE": "/tests",
            "TOPOLOGY": self.plant.settings,
            "CELERY": {"APP": f"{__name__}:app"},
        }
        add_periodic_tasks(self.app)
        add_consumer_queue(self.app, self.plant.queue)
        with self.app, isolated_registry():
            yield
        self.plant.remove()
        rabbitmq.remove(default, default)

    def subscribe(self, consumer):
        if consumer.batch:
            pytest.skip("a consumer task has no batches")

        def handle(message):
            consumer.handler(message)

        self.app.task(
            handle,
            base=ConsumerTask,
            name="conformance",
            consumer_name=consumer.name,
            retry_schedule=consumer.retry,
            shared=False,
        )

    def publish(self, messages):
        for message in messages:
            self.plant.call(message, "conformance")

    def publish_malformed(self):
        headers = {"task": "conformance", "id": "1"}
        properties = pika.BasicProperties("application/json", "utf-8", headers)
        self.plant.send_to_queue(json.dumps([[], {}, {}]).encode(), properties)

    def dead_letters(self):
        given_up = Delivery.objects.dead().values_list("message_id", "last_error")
        unstored = StoredDeadLetter.objects.values_list("message_id", "reason")
        return [(str(key), reason) for key, reason in (*given_up, *unstored)]

    def consume(self, consumer, until):
        with start_worker(self.app, perform_ping_check=False, shutdown_timeout=PATIENCE):
            wait_until(until, "the worker is done")
