"""The long faults of two services on a cluster, after each of which events must flow without an operator.

They run one at a time, because a second fault could end the first. For example, a reader that has lost its
database also gives up the queue if it is killed.
"""

import random
import time
from contextlib import ExitStack

from tests.faults.seeded.faults import reject, selected
from tests.faults.seeded.options import ALERT_LAG
from tests.support.database_servers import MariaDBServer

#: The option of the receiver's MariaDB that ``outage.backlog`` exceeds.
MAX_PACKET = "max-allowed-packet=4M"
#: The seconds for which nobody can store events. A reader that passed the queue on after ten times
#: ``ALERT_LAG`` would do so twice, which exceeds a delivery limit of 1.
_NOBODY_STORES = 25 * ALERT_LAG
_KINDS = (
    "outage.node.follower",
    "outage.node.leader",
    "outage.reader.reject",
    "outage.reader.stall",
    "outage.reader.freeze",
    "outage.database.down",
    "outage.database.locked",
    "outage.task",
    "outage.backlog",
)


def plan_outages(options, database, only):
    """Return each kind of outage that fits the schedule once, in the seed's order."""
    if not options.cluster:
        return []
    kinds = selected(_KINDS, only)
    if not isinstance(database, MariaDBServer):
        kinds = [each for each in kinds if each != "outage.backlog"]
    random.Random(f"outages {options.seed}").shuffle(kinds)
    return kinds


class Outages:
    def __init__(self, deployment, kinds, patience):
        self._deployment, self._kinds, self._patience = deployment, kinds, patience
        self._cluster = deployment.node
        self._sender = deployment.projects[0].database
        self._receiver = deployment.database
        self._kind = ""

    def prepare(self):
        """Let the workers start without the task that will be deployed."""
        if "outage.task" in self._kinds:
            self._deployment.release(has_task=False)

    def run(self):
        """Cause the outages. Return, for each kind, the seconds until events flowed again, or None."""
        recoveries = {}
        for kind in self._kinds:
            self._kind = kind
            _, subject, *variant = kind.split(".")
            self._deployment.note(f"begin {kind}")
            recoveries[kind] = getattr(self, f"_{subject}")(*variant)
            self._deployment.note(f"end {kind}")
            if self._wait_for_flow("after its end") is None:
                break
        return recoveries

    def _node(self, role):
        """Kill the reader's node while the reader has events that it has not acknowledged."""
        node = self._cluster.node_of_reader()
        other = next(each for each in self._cluster.nodes if each is not node)
        self._cluster.make_leader(node if role == "leader" else other)
        with self._deployment.reader_held("before_commit"):
            node.kill()
        seconds = self._wait_for_flow(f"while {node.name} is down")
        self._cluster.revive(node)
        return seconds

    def _reader(self, what):
        """Freeze the reading worker inside its transaction, or take only its database away."""
        with ExitStack() as outage:
            # If the reader lost its database before the commit, its locks would be a second fault.
            moment = "in_transaction" if what == "freeze" else "after_commit"
            with self._deployment.reader_held(moment) as held:
                workers = self._deployment.with_role("celery")
                [worker] = [each for each in workers if each.process in held]
                proxy = worker.proxies["database"]
                match what:
                    case "freeze":
                        outage.enter_context(worker.process.frozen())
                    case "reject":
                        proxy.reject()
                        outage.callback(proxy.reject, False)
                    case "stall":
                        proxy.stall()
                        outage.callback(proxy.flow)
            return self._wait_for_flow(f"while it lasts for {worker.name}")

    def _database(self, what):
        """Keep all workers from storing events. The oracle will find those that reach the delivery limit."""
        with self._cluster.delivery_limit(1):
            if what == "down":
                reject(self._deployment.with_role("celery"), "database", _NOBODY_STORES)
            else:
                with self._receiver.locked("django_outbox_outboxmessage"):
                    time.sleep(_NOBODY_STORES)
            return self._wait_for_flow("after the database is back")

    def _task(self):
        """Deploy the task of a topic for which more events wait than one transaction hands over."""
        self._deployment.run_script("burst", "charge.due", "450", "0")
        stored = "SELECT id FROM django_outbox_outboxmessage WHERE topic = 'charge.due'"
        self._wait("the events are not stored", lambda: len(self._receiver.query(stored)) >= 450)
        self._deployment.release(has_task=True)
        return self._wait_for_flow("after the deployment", "charge.due")

    def _backlog(self):
        """Let the reader find several times as many bytes as fit into one statement."""
        unsent = (
            "SELECT 1 FROM django_outbox_outboxmessage WHERE status = 'pending' AND size > 40000"
        )
        with self._deployment.reader_held("after_commit"):
            self._deployment.run_script("burst", "order.changed", "150", "48000")
            self._wait("the backlog is not sent", lambda: not self._sender.query(unsent))
        return self._wait_for_flow("behind the backlog")

    def _wait_for_flow(self, when, topic="order.changed"):
        """Wait until an event that is committed from now on has had its effect."""
        [(newest,)] = self._sender.query("SELECT coalesce(max(id), 0) FROM shop_change")
        later = f"SELECT message_id FROM shop_change WHERE id > {newest} AND topic = '{topic}'"

        def has_effect():
            effects = self._receiver.query("SELECT message_id FROM shop_effect")
            return not set(self._sender.query(later)).isdisjoint(effects)

        return self._wait(f"no new {topic} is handled {when}", has_effect)

    def _wait(self, problem, has_happened):
        """Return the seconds until something has happened. If it does not, report that and return None."""
        began = time.monotonic()
        while not has_happened():
            if time.monotonic() > began + self._patience:
                self._deployment.report("no_recovery", f"{self._kind}: {problem}")
                return None
            time.sleep(0.5)
        return round(time.monotonic() - began, 1)
