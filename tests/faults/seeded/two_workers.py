"""A deployment for the scenes in ``scheduling.py``, which start and stop Celery's workers themselves."""

import signal

from tests.faults.seeded.deployment import Deployment
from tests.faults.seeded.options import POOL_SIZES

_WORKER = ["celery", "-A", "tests.faults.seeded.shop.celery", "worker", "-lINFO"]


class TwoWorkers(Deployment):
    """Each worker has a name, which is also its role. It reads both of the shop's queues."""

    def start(self):
        """Start the process that makes the calls."""
        self._add(["caller"], ["tests.faults.seeded.shop.gated_tasks"], [-signal.SIGTERM])

    def start_worker(self, name, tasks_per_process):
        """Start a worker. ``tasks_per_process`` applies if the schedule replaces processes."""
        pool = self.options.pool
        arguments = [*_WORKER, "--without-gossip", "--without-mingle", f"--hostname={name}@shop"]
        arguments += [f"--pool={pool}", f"--concurrency={POOL_SIZES[pool]}"]
        if self.options.replaced == "process":
            arguments.append(f"--max-tasks-per-child={tasks_per_process}")
        self._add([name], arguments)

    def disconnect(self, name):
        """Cut the worker's connections to the broker."""
        [worker] = self.with_role(name)
        worker.proxies["broker"].cut()
