"""Make a plan of faults from a seed, and carry it out."""

import random
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass

from tests.faults.seeded.brokers import duplicate_messages

#: How each fault of a connection begins and ends, given its ``TcpProxy``.
_NETWORK = {
    "cut": (lambda proxy: proxy.cut(), lambda proxy: None),
    "reject": (lambda proxy: proxy.reject(), lambda proxy: proxy.reject(False)),
    "stall": (lambda proxy: proxy.stall(), lambda proxy: proxy.flow()),
    "abandon": (lambda proxy: proxy.abandon(), lambda proxy: proxy.reset_abandoned()),
    "silent": (lambda proxy: proxy.silence(), lambda proxy: proxy.pass_on_closing()),
    "slow": (lambda proxy: proxy.slow_down(0.05), lambda proxy: proxy.slow_down(0)),
}
_ROLES = ("relay", "consumer", "sender", "celery")
#: The relative frequency of each kind of fault.
WEIGHTS = {
    **{f"{role}.{what}": 4 for role in _ROLES for what in ("kill", "pause", "stop")},
    **{f"{role}.database.{what}": 1.5 for role in _ROLES for what in _NETWORK},
    **{
        f"{role}.broker.{what}": 1
        for role in _ROLES
        if role != "sender"
        for what in _NETWORK
        if what != "silent"
    },
    "celery.child": 4,
    "consumer.child": 4,
    "beat.kill": 4,
    "task.removed": 3,
    "broker.purge": 4,
    "broker.duplicate": 6,
    "backend.unreachable": 4,
    "backend.full": 2,
    "producer.kill": 1,
    "broker.unreachable": 2,
    "broker.crash": 0.5,
    "broker.restart": 0.3,
    "broker.alarm": 1,
    "database.crash": 3,
    "database.disconnect": 3,
    "database.failover": 2,
    "database.switchover": 2,
    "receiver.error": 2,
    "receiver.overload": 1,
    "receiver.disconnect": 1,
    "receiver.hang": 1,
    "operator.prune": 4,
    "operator.requeue": 2,
    "operator.dead_letters": 2,
    "operator.replay": 3,
    "reader.kill.before_commit": 8,
    "reader.kill.after_commit": 8,
    "reader.pause.before_commit": 6,
    "reader.pause.after_commit": 3,
    "database.unreachable": 6,
}
_PROMOTIONS = ("database.failover", "database.switchover")
_COMMANDS = {
    "prune": "outbox_prune",
    "requeue": "outbox_requeue --all --status dead --status pending",
    "dead_letters": "outbox_dead_letters --requeue --queue ledger",
    "replay": "outbox_replay --topic order.# --since 15s",
}


@dataclass(frozen=True)
class Fault:
    at: float
    """The seconds from the start of the schedule."""
    kind: str
    lasts: float
    target: int
    """Selects one of the processes with the role, or one of the endpoints."""


def plan(options, seconds, only=(), *, has_standby=False):
    """Return the faults of a schedule. ``only`` limits them to some kinds, or to prefixes of kinds."""
    dice = random.Random(f"faults {options.seed}")
    kinds = [each for each in selected(WEIGHTS, only) if _fits(each, options)]
    kinds = [each for each in kinds if has_standby or each not in _PROMOTIONS]
    now, faults = 0.5, []
    while kinds and now < seconds:
        [kind] = dice.choices(kinds, [WEIGHTS[each] for each in kinds])
        is_quiet = not {"pause", "stall", "abandon", "silent"}.isdisjoint(kind.split("."))
        outlasts_lease = is_quiet and dice.random() < 0.6
        lasts = options.lease + dice.uniform(1, 3) if outlasts_lease else dice.uniform(0.5, 3)
        faults.append(Fault(round(now, 2), kind, round(lasts, 2), dice.randrange(12)))
        now += dice.uniform(0.1, 1.6)
    return faults


def selected(kinds, only):
    """Return the kinds that are in ``only``, or have a prefix in it. If it is empty, return all."""
    prefixes = tuple(f"{each}." for each in only) or ""
    return [each for each in kinds if f"{each}.".startswith(prefixes)]


def _fits(kind, options):
    """Return whether the deployment has the parts that the fault needs."""
    present = {
        "celery": options.celery or options.woken or options.has_two_services,
        "reader": options.has_two_services,
        "beat": options.woken and options.beat,
        "backend": options.results,
        "task": options.woken,
        "duplicate": options.woken,
        "purge": options.woken,
        "relay": not options.woken,
        "consumer": not options.woken and not options.has_two_services,
        "sender": options.webhooks and not options.woken,
        "receiver": options.webhooks,
        "broker": options.broker or options.redis,
        "alarm": options.broker,
        "dead_letters": options.on_database,
    }
    if kind.startswith("consumer.broker") and options.on_database:
        return False
    if kind == "consumer.child":
        return bool(options.processes)
    if kind == "celery.database.silent":  # Other Celery tasks have only Celery's time limits.
        return options.woken or options.has_two_services
    if kind == "database.unreachable":
        return options.has_two_services
    return all(present.get(part, True) for part in kind.split("."))


def reject(services, server, seconds):
    """Make the server unreachable for these services."""
    with ExitStack() as outage:
        for service in services:
            service.proxies[server].reject()
            outage.callback(service.proxies[server].reject, False)
        time.sleep(seconds)


class Injector:
    """Runs each fault in its own thread, so that faults overlap. A server has one fault at a time."""

    def __init__(self, deployment):
        self._deployment = deployment
        servers = ("broker", "backend", "database", "task", "reader")
        self._locks = defaultdict(nullcontext, {each: threading.Lock() for each in servers})
        self._errors = []

    def run(self, faults, seconds):
        """Carry out the plan, and return when ``seconds`` have passed and every fault has ended."""
        start = time.monotonic()
        with ExitStack() as threads:
            for fault in faults:
                time.sleep(max(0, start + fault.at - time.monotonic()))
                thread = threading.Thread(target=self._run, args=[fault])
                thread.start()
                threads.callback(thread.join)
            time.sleep(max(0, start + seconds - time.monotonic()))
        if self._errors:
            raise ExceptionGroup("The runner could not inject a fault.", self._errors)

    def _run(self, fault):
        subject, _, what = fault.kind.partition(".")
        try:
            with self._locks[subject]:
                self._deployment.note(f"begin {fault}")
                getattr(self, f"_{subject}", self._process)(what, fault)
                self._deployment.note(f"end {fault}")
        except Exception as error:
            self._errors.append(error)

    def _process(self, what, fault):
        role = "prefork" if fault.kind == "celery.child" else fault.kind.partition(".")[0]
        services = self._deployment.with_role(role)
        service = services[fault.target % len(services)]
        match what.split("."):
            case ["kill"]:
                service.process.kill()
            case ["child"]:
                if "celery" in service.roles:  # It gives up if that happens while its pool starts.
                    service.process.expected_codes.add(1)
                else:
                    self._deployment.killed_children.append(service.name)
                service.process.kill_child()
            case ["stop"]:
                service.stop()
            case ["pause"]:
                service.process.pause(fault.lasts)
            case [server, network]:
                begin, end = _NETWORK[network]
                begin(service.proxies[server])
                time.sleep(fault.lasts)
                end(service.proxies[server])

    def _database(self, what, fault):
        server = self._deployment.database
        if fault.kind in _PROMOTIONS:
            server.switch_over(crash=what == "failover")
            for service in self._deployment.services:
                service.proxies["database"].redirect(server.port)
        elif what == "unreachable":
            reject(self._deployment.with_role("celery"), "database", fault.lasts)
        else:
            {"crash": server.crash, "disconnect": server.disconnect_clients}[what]()

    def _broker(self, what, fault):
        node = self._deployment.node
        match what:
            case "unreachable":
                reject(self._deployment.services, "broker", fault.lasts)
            case "duplicate":
                count = duplicate_messages(node.url(node.port), fault.lasts)
                self._deployment.duplicated_messages += count
            case "crash":
                node.crash()
            case "purge":
                node.purge()
            case "restart":
                node.restart()
            case "alarm":
                with node.memory_alarm():
                    time.sleep(fault.lasts)

    def _reader(self, what, fault):
        action, moment = what.split(".")
        if what == "pause.before_commit":  # Its locks are then in its successor's way.
            moment = "in_transaction"
        with self._deployment.reader_held(moment) as processes:
            for process in processes:
                if action == "kill":
                    process.kill()
                else:
                    process.pause(fault.lasts)

    def _backend(self, what, fault):
        if what == "full":
            self._deployment.backend.refuse_writes(fault.lasts)
        else:  # The producer stays connected, because Celery's own delay() would raise.
            reject(self._deployment.with_role("celery"), "backend", fault.lasts)

    def _task(self, what, fault):
        self._deployment.release(has_task=False)
        time.sleep(self._deployment.options.lease + fault.lasts)
        self._deployment.release(has_task=True)

    def _receiver(self, what, fault):
        self._deployment.endpoints.fail(fault.target, what, fault.lasts)

    def _operator(self, what, fault):
        # A command exits with 1 while the database is down, and with 3 if a relay holds its rows.
        self._deployment.manage(*_COMMANDS[what].split(), allowed=(0, 1, 3))
