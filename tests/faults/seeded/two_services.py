"""A deployment in which the shop sends its order events to the durable inbox of another service."""

import time
from contextlib import contextmanager

from tests.faults.seeded.deployment import Deployment, Project
from tests.faults.seeded.options import POOL_SIZES

#: The seconds in which some reader must get an event to store.
_PATIENCE = 120
#: The seconds in which an acknowledgement that was sent too early reaches RabbitMQ.
_EARLY_ACK = 0.3


class TwoServices(Deployment):
    """Two relays of the shop, and two Celery workers of the receiver, to which ``database`` belongs."""

    def __init__(self, options, folder, databases, node, endpoints):
        of_sender, of_receiver = databases
        super().__init__(options, folder, of_receiver, node, None, endpoints)
        self._receiver = Project.create("receiver.settings", of_receiver)
        self.projects = [Project.create("sender.settings", of_sender), self._receiver]

    def start(self):
        """Start all services except for the producer, and wait until both workers could read."""
        worker = ["celery", "-A", "tests.faults.seeded.shop.receiver.celery", "worker", "-lINFO"]
        worker += ["--without-gossip", "--without-mingle"]
        for pool in self.options.pools:
            self._add(["relay"], ["django", "outbox_relay"])
            arguments = [*worker, "-P", pool, f"-c{POOL_SIZES[pool]}"]
            self._add(["celery", pool], arguments, project=self._receiver)
        logs = list(self.folder.glob("celery-*.log"))
        self._wait_for_start(
            lambda: all(b" ready." in each.read_bytes() for each in logs), "the workers are ready"
        )

    @contextmanager
    def reader_held(self, moment):
        """Hold the reader ``in_transaction``, ``before_commit`` or ``after_commit`` when it next stores events.

        Yield a list with its process, which is empty if another fault has ended that one meanwhile.
        See ``shop/receiver/holding.py`` for the other side.
        """
        request = self.folder / f"hold-{moment}"
        request.touch()
        deadline = time.monotonic() + _PATIENCE
        while request.exists():
            if time.monotonic() > deadline:
                self.report("standstill", "no reader stores an event")
                request.unlink(missing_ok=True)
            time.sleep(0.05)
        answers = list(self.folder.glob("held-*"))
        time.sleep(_EARLY_ACK)
        pids = [int(each.name.removeprefix("held-")) for each in answers]
        held = [each.process for each in self.with_role("celery") if each.process.pid in pids]
        self.held_readers += len(held)
        try:
            yield held
        finally:
            for each in answers:
                each.unlink()
