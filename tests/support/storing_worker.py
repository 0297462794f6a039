"""The part of a worker's main process that stores the messages of consumer tasks, in the test's own thread.

It reads real messages from the broker of a ``Shop``. Use ``shop.tick()`` to handle the deliveries.
"""

from types import SimpleNamespace

import pytest
from kombu.common import QoS

from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.celery_workers.events.calls import StoresCalls
from django_outbox.celery_workers.events.worker import LoseNoMessage


class StoringWorker:
    def __init__(self, shop):
        self._shop = shop
        self._jobs = {}
        self._for_celery = []
        self._consumer = SimpleNamespace(
            app=shop.app,
            connection_errors=(),
            create_task_handler=lambda: self._for_celery.append,
            qos=QoS(lambda prefetch_count: None, 1),
            strategies=shop.app.tasks,
        )
        self.step = StoresCalls(self._consumer)
        self.step.keeper.run_on_track = self._plan
        self.step.keeper.in_main_loop = lambda step: step()
        LoseNoMessage(self._consumer)

    def read(self, queue=""):
        """Receive the queue's messages, and return those that the worker has kept from its pool."""
        flush_wake_ups()
        receive = self._consumer.create_task_handler()
        with self._shop.app.connection_for_read() as connection:
            channel = connection.default_channel
            messages = list(iter(lambda: channel.basic_get(queue or self._shop.queue), None))
            for message in messages:
                receive(message)
            self._run_jobs()
            kept = [each for each in messages if each not in self._for_celery]
            while self._for_celery:
                self._for_celery.pop(0).requeue()
        return kept

    def _plan(self, track, alias, job, after, key):
        self._jobs[key] = job

    def _run_jobs(self):
        """Run each job for as long as it has something to do at once."""
        for job in list(self._jobs.values()):
            while job() == 0:
                pass


@pytest.fixture
def worker(shop):
    return StoringWorker(shop)
