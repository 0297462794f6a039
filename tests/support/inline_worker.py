"""A worker's main process and its pool in the test's own thread, so that the test decides when each step runs."""

import pickle
from collections import defaultdict
from contextlib import suppress
from types import SimpleNamespace

from celery.concurrency.base import apply_target
from celery.concurrency.solo import TaskPool
from celery.exceptions import TaskRevokedError
from celery.worker import state

from django_outbox.deliveries.destinations import store_consumers
from django_outbox.durable.consumer import CONSUMER
from django_outbox.durable.worker.main_process import DurableMainProcess


class Consumer:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class AllQueues:
    """Reads the app's queues only when it is asked, so that a test can still configure them."""

    def __init__(self, app):
        self._app = app

    @property
    def queues(self):
        return list(self._app.amqp.queues.values())


class InlineWorker:
    """A ``KeyboardInterrupt`` stands for the death of the whole worker, and ``SystemExit`` for that of a process."""

    def __init__(self, app):
        self.app, self.pool_cls, self.state = app, TaskPool, state
        self.outbox_heartbeats = SimpleNamespace(activities={})
        self.main, self.jobs = DurableMainProcess(self), {}
        self.has_started = False
        self.main.keeper.run_on_track = self._plan
        self.main.keeper.leases.keep = lambda lease: None  # It would outlive the worker's "death".
        self.main.keeper.consumer = self.consumer = Consumer(
            controller=self,
            hostname="inline@test",
            connection_errors=(),
            event_dispatcher=None,
            pool=SimpleNamespace(apply_async=self._apply, is_green=False),
            hub=None,
            task_consumer=AllQueues(app),
            timer=SimpleNamespace(call_at=None, call_after=self._call_after),
            task_buckets=defaultdict(bool),
            on_task_request=self._execute,
            **dict.fromkeys(["apply_eta_task", "_limit_task", "_limit_post_eta"]),
        )

    def receive(self, message):
        """Take a wake-up and run the keeper's due jobs. Return False if it is for a pass."""
        if not self.has_started:
            self.has_started = bool(store_consumers([CONSUMER]))
        is_taken = self.main.receive(message.decode()[1], lambda: None, ())
        self.run_jobs()
        return is_taken

    def search(self):
        self.main._searched_at = float("-inf")
        self.main.search_now(is_from_beat=False)
        self.run_jobs()

    def run_jobs(self, within=0.0):
        """Run the jobs that are due within this many seconds, and those that they add for now."""
        while due := [key for key, (after, _) in self.jobs.items() if after <= within]:
            within = 0.0
            for key in filter(self.jobs.__contains__, due):
                _, job = self.jobs.pop(key)
                if (after := job()) is not None:
                    self._plan("", "", job, after, key)

    def _plan(self, track, alias, job, after, key):
        key = key or object()
        if track != "history" and (key not in self.jobs or after < self.jobs[key][0]):
            self.jobs[key] = after, job

    def _call_after(self, after, step):
        self._plan("", "", step, after, None)

    def _execute(self, request):
        with suppress(TaskRevokedError):
            request.execute_using_pool(self.consumer.pool)

    def _apply(self, target, **options):
        # A real pool would return now. A task may let this worker run other calls in the meantime.
        self.main.reception.line._is_advancing = False
        try:
            # A report reaches the main process as a pickle.
            apply_target(
                lambda *args: pickle.loads(pickle.dumps(target(*args))),
                propagate=KeyboardInterrupt,
                **options,
            )
        except KeyboardInterrupt:
            self.__init__(self.app)
            state.reset_state()
            raise
