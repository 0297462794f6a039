"""The conformance suite on RabbitMQ: the worker on plain and ordered queues, and Celery's own loop."""

import subprocess
import sys
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import ClassVar

import pytest

from django_outbox.brokers.rabbitmq.topology import WorkQueue
from tests.integration.transports.on_rabbitmq import OnRabbitMQ

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


class TestRabbitMQ(OnRabbitMQ):
    retry_delay = timedelta(seconds=1.2)  # longer than the longest wait queue


class OrderedQueue(WorkQueue):
    """Is consumed like a partition, but needs no plugin in the broker."""

    is_ordered = True


class TestOrderedRabbitMQ(OnRabbitMQ):
    keeps_order = True
    suites: ClassVar = {"overtaken": None, "": "thorough"}

    def topology(self):
        return replace(self.plant.topology, queues=(OrderedQueue(self.plant.queue),))


@pytest.mark.deep
def test_celerys_worker_passes_the_conformance_suite(rabbitmq):
    """A worker changes Celery's global state and the logging, so it must not run in this process."""
    suite = Path(__file__).with_name("celery_conformance.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(suite)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
