"""The conformance suite on Celery's own loop. test_conformance_rabbitmq.py runs it in another process."""

import json
from datetime import timedelta

import pika
import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery.contrib.testing.worker import test_worker_started as worker_started
from celery.signals import task_postrun
from django.db import connections
from kombu import Exchange, Queue

from django_outbox.contrib.celery import ConsumerTask
from tests.integration.transports.on_rabbitmq import OnRabbitMQ
from tests.support.threads import PATIENCE, wait_until

pytestmark = pytest.mark.usefixtures("database")


@task_postrun.connect
def close_connections(**kwargs):
    connections.close_all()


@worker_started.connect
def wake_often(worker, **kwargs):
    """An idle worker would notice its shutdown only after ten seconds."""
    worker.timer.call_repeatedly(0.05, lambda: None)


@pytest.fixture(autouse=True)
def no_delay_queues(monkeypatch):
    """Celery would declare 28 quorum queues at each start. Consumer tasks do not use them."""
    step = "celery.worker.consumer.delayed_delivery.DelayedDelivery"
    monkeypatch.setattr(f"{step}.include_if", lambda self, consumer: False)


class TestCelery(OnRabbitMQ):
    """tests/faults/test_celery_consumers.py kills real workers for the cases that are skipped here."""

    retry_delay = timedelta(seconds=1.2)
    # A quorum queue would keep a refused dead letter itself, and retry it only after three minutes.
    kind = "classic"

    def publish(self, messages):
        for message in messages:
            self.plant.call(message, "conformance")

    def publish_malformed(self):
        headers = {"task": "conformance", "id": "1"}
        properties = pika.BasicProperties("application/json", "utf-8", headers)
        self.plant.send_to_queue(json.dumps([[], {}, {}]).encode(), properties)

    def consume(self, consumer, until):
        def handle(message):
            consumer.handler(message)

        name, kind = self.plant.queue, {"x-queue-type": self.kind}
        queue = Queue(name, Exchange(""), routing_key=name, no_declare=True, queue_arguments=kind)
        with Celery(broker=self.plant.broker.url, set_as_current=False, fixups=[]) as app:
            app.conf.update(
                task_queues=[queue], task_default_queue=name, worker_enable_remote_control=False
            )
            app.task(
                handle,
                base=ConsumerTask,
                name="conformance",
                consumer_name=consumer.name,
                retry_schedule=consumer.retry,
                shared=False,
            )
            with start_worker(app, perform_ping_check=False, shutdown_timeout=PATIENCE):
                wait_until(until, "the worker is done")
