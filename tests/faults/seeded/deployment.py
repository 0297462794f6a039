"""All processes of one schedule. Each reaches the servers through proxies of its own."""

import base64
import json
import os
import signal
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

from tests.faults.seeded.cluster import NodeProxies
from tests.faults.seeded.options import POOL_SIZES
from tests.faults.seeded.processes import Process, Service, writing_to
from tests.support.database_servers import MariaDBServer
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until

_SHOP = "tests.faults.seeded.shop"


def _proxy_to(port):
    return NodeProxies(port) if isinstance(port, tuple) else TcpProxy("127.0.0.1", port)


class Project(NamedTuple):
    """A module of settings in ``shop/``, with its own database and keys."""

    settings: str
    database: Any
    keyring: str

    @classmethod
    def create(cls, settings, database):
        return cls(settings, database, f"a:primary:{base64.b64encode(os.urandom(32)).decode()}")


class Deployment:
    """Starts and stops the shop. ``node`` is the broker and ``backend`` the result backend, or None if the options need none."""

    def __init__(self, options, folder, database, node, backend, endpoints):
        self.options, self.folder = options, folder
        self.database, self.node, self.endpoints = database, node, endpoints
        self.backend = backend
        self.projects = [Project.create("settings", database)]
        """The first one has the producer."""
        self.duplicated_messages = 0
        self.held_readers = 0
        self.services = []
        self.killed_children = []
        """The name of the service, for each time that a fault has killed one of its worker processes."""
        self.violations = defaultdict(list)

    def report(self, code, example):
        """Record one violation of the rule that ``code`` names."""
        self.violations[code].append(str(example))

    def note(self, text):
        """Write a line to ``faults.log``, with a timestamp like those in the processes' logs."""
        with (self.folder / "faults.log").open("a") as log:
            log.write(f"{datetime.now(UTC):%F %T,%f} {text}\n")

    def prepare(self):
        """Create or empty the tables, and create the shop's rows and queues."""

        def prepare_one(project):
            project.database.empty_tables()
            self.run_script("prepare", project=project)

        with ThreadPoolExecutor() as threads:
            list(threads.map(prepare_one, self.projects))

    def task_results(self):
        """Return, for each task that has a result, its status and whether it has a ``finished_at``."""
        self.run_script("results", str(self.folder / "results.json"))
        return json.loads((self.folder / "results.json").read_text())

    def manage(self, *arguments, allowed):
        """Run a command in each project without proxies, and report an exit code that is not allowed."""
        for project in self.projects:
            if (code := self._run(project, "django", *arguments)) not in allowed:
                self.report("unexpected_exit", f"{arguments[0]} with code {code}")

    def start(self):
        """Start all services except for the producer."""
        options = self.options
        self.release(has_task=not options.backlog)
        consume = ["django", "outbox_consume", f"--concurrency={options.concurrency}"]
        if not options.on_database:
            consume += ["--queue=ledger", "--queue=notes", "--prefetch=20"]
        if options.max_messages:
            consume.append(f"--max-messages={options.max_messages}")
        # A process whose handler cannot be interrupted exits with code 1.
        recycling = [0] * bool(options.max_messages) + [1] * options.unruly
        if options.processes:
            consume.append(f"--processes={options.processes}")
            recycling = []
        celery = ["celery", "-A", f"{_SHOP}.celery"]
        worker = [*celery, "worker", "-lINFO", "--without-gossip", "--without-mingle"]
        for pool in options.pools:
            if options.woken:
                self._add(["celery", pool], [*worker, "-P", pool, f"-c{POOL_SIZES[pool]}"])
                continue
            if options.combined:
                self._add(["consumer", "relay", "sender"], [*consume, "--relay"], recycling)
                continue
            self._add(["consumer"], consume, recycling)
            self._add(["relay"], ["django", "outbox_relay"])
            if options.webhooks:
                self._add(["sender"], ["django", "outbox_webhooks"])
        if options.celery:
            self._add(["celery", "prefork"], [*worker, "-c2", "-Qwork,celery"])
        if (options.woken or options.celery) and options.beat:
            self._add(["beat"], [*celery, "beat", f"--schedule={self.folder / 'beat'}"])
        if options.gevent:  # It starts more slowly than the others, and would miss the faults.
            log = self.folder / "celery-1.log"
            self._wait_for_start(lambda: b" ready." in log.read_bytes(), "the worker is ready")

    def start_traffic(self):
        """Start the producer, and return when the first handler has been called."""
        self._add(["producer"], [f"{_SHOP}.produce"], [-signal.SIGTERM])
        self._wait_for_start((self.folder / "calls").exists, "a handler runs")

    def release(self, *, has_task):
        """Replace Celery's workers, one after the other, by workers with or without the removable task."""
        if has_task:
            (self.folder / "removed").unlink(missing_ok=True)
        else:
            (self.folder / "removed").touch()
        for service in self.with_role("celery"):
            service.stop()

    def _wait_for_start(self, has_started, what):
        wait_until(
            lambda: has_started() or "unexpected_exit" in self.violations, what, 0.1, patience=120
        )
        if "unexpected_exit" in self.violations:
            logs = "".join(each.read_text()[-2000:] for each in self.folder.glob("*.log"))
            raise RuntimeError(f"The shop did not start: {dict(self.violations)}\n{logs}")

    def with_role(self, role):
        return [each for each in self.services if role in each.roles]

    def close(self, role=None):
        """Stop the services with this role, or all of them."""
        closing = self.with_role(role) if role else self.services
        self.services = [each for each in self.services if each not in closing]
        with ThreadPoolExecutor(len(closing) or 1) as threads:
            list(threads.map(Service.close, closing))
        if role is None:
            self._end_leftovers()

    def _end_leftovers(self):
        """Report and kill the processes that do not end by themselves, although all services have."""
        deadline = time.monotonic() + 15
        while (left := writing_to(self.folder)) and time.monotonic() < deadline:
            time.sleep(0.2)
        for pid, command in left.items():
            self.report("leftover_process", f"{pid} {command}")
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _add(self, roles, arguments, usual_codes=(), project=None):
        project = project or self.projects[0]
        name = f"{roles[0]}-{len(self.with_role(roles[0]))}"
        proxies = {each: _proxy_to(port) for each, port in self._ports(project).items()}
        ports = {server: each.port for server, each in proxies.items()}
        environment = self._environment(project, ports) | {"SHOP_SERVICE": roles[0]}
        if isinstance(project.database, MariaDBServer):
            # Django's own model checks connect to MariaDB, so no worker would start during an outage.
            environment["CELERY_SKIP_CHECKS"] = "1"
        start = partial(Process, arguments, environment, self.folder / f"{name}.log")
        self.services.append(Service(name, roles, start, proxies, self.report, usual_codes))

    def run_script(self, name, *arguments, project=None):
        if self._run(project or self.projects[0], f"{_SHOP}.{name}", *arguments):
            raise RuntimeError((self.folder / "commands.log").read_text())

    def _run(self, project, *arguments):
        environment = self._environment(project, self._ports(project))
        return Process(arguments, environment, self.folder / "commands.log").wait()

    def _ports(self, project):
        servers = {"database": project.database, "broker": self.node, "backend": self.backend}
        return {name: server.port for name, server in servers.items() if server}

    def _environment(self, project, ports):
        broker = self.node.url(ports["broker"]) if self.node else ""
        return {
            "DJANGO_SETTINGS_MODULE": f"{_SHOP}.{project.settings}",
            "C_FORCE_ROOT": "1",
            "SHOP_OPTIONS": json.dumps(asdict(self.options)),
            "SHOP_CALLS": str(self.folder / "calls"),
            "SHOP_DATABASE": project.database.url(ports["database"]),
            "SHOP_KEYRING": project.keyring,
            "SHOP_BROKER": broker,
            "SHOP_BACKEND": self.backend.url(ports["backend"]) if self.backend else "",
            "SHOP_ENDPOINTS": json.dumps(self.endpoints.arguments()),
        }
