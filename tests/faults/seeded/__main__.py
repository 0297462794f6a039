"""Run seeded schedules of faults, and print one line of JSON for each. See README.md."""

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from pathlib import Path

from tests.faults.seeded.backlog import Backlog
from tests.faults.seeded.brokers import RabbitMQ, Redis
from tests.faults.seeded.cluster import Cluster
from tests.faults.seeded.deployment import Deployment
from tests.faults.seeded.endpoints import Endpoints
from tests.faults.seeded.faults import Injector, plan
from tests.faults.seeded.options import choose
from tests.faults.seeded.oracle import Oracle
from tests.faults.seeded.outages import MAX_PACKET, Outages, plan_outages
from tests.faults.seeded.queues import Queues
from tests.faults.seeded.scheduling import Scheduling
from tests.faults.seeded.two_services import TwoServices
from tests.faults.seeded.two_workers import TwoWorkers
from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.rabbitmq_cluster import running_cluster

_SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.faults.seeded", description=__doc__)
    add = parser.add_argument
    add("--database", choices=_SERVERS, default="postgresql")
    add("--transport", choices=["database", "rabbitmq", "inbox"], default="database")
    add("--seed", type=int, default=1, help="The seed of the first schedule.")
    add("--schedules", type=int, default=1, help="How many consecutive seeds to run.")
    add("--seconds", type=float, default=12, help="For how long new faults begin.")
    add("--only", nargs="+", default=[], metavar="KIND", help="Kinds of faults, or their prefixes.")
    add("--most", type=int, help="The maximum number of faults in a schedule.")
    add("--lasts", type=float, help="The duration of every fault, in seconds.")
    add("--options", type=json.loads, default={}, help="JSON that overrides the seed's options.")
    add("--patience", type=float, default=120, help="The seconds in which the shop must catch up.")
    add("--keep", type=Path, metavar="FOLDER", help="Where to keep the logs of each schedule.")
    return parser.parse_args()


def run_schedule(options, arguments, folder, databases, node):
    """Run one schedule from empty tables, and return its result. The last database gets the effects."""
    database = databases[-1]
    has_standby = hasattr(database, "switch_over") and not options.has_two_services
    faults = plan(options, arguments.seconds, arguments.only, has_standby=has_standby)[
        : arguments.most
    ]
    faults = [replace(each, lasts=arguments.lasts or each.lasts) for each in faults]
    kinds = plan_outages(options, database, arguments.only)
    queues, began = Queues(node.broker) if options.broker else None, time.monotonic()
    backend = Redis(folder) if options.results else None
    with closing(Endpoints()) as endpoints, ExitStack() as cleanup:
        if backend:
            cleanup.callback(backend.kill)
            backend.start()
        if options.has_two_services:
            deployment = TwoServices(options, folder, databases, node, endpoints)
        else:
            deployment = Deployment(options, folder, database, node, backend, endpoints)
        oracle = Oracle(deployment, queues)
        outages = Outages(deployment, kinds, arguments.patience)
        if queues:
            queues.delete()
        outages.prepare()
        deployment.prepare()
        if queues:
            queues.declare_tap()
        with closing(deployment):
            deployment.start()
            progress = Backlog(deployment, arguments.patience).run() if options.backlog else {}
            deployment.start_traffic()
            recoveries = outages.run()
            Injector(deployment).run(faults, arguments.seconds)
            deployment.close("producer")
            faults_ended = time.monotonic()
            oracle.wait(arguments.patience)
            catching_up = time.monotonic() - faults_ended
    oracle.check(faults, len(recoveries))
    if deployment.violations:
        (folder / "database.sql").write_bytes(database.dump())
    return {
        "seed": options.seed,
        "violations": _violations_of(deployment),
        **oracle.statistics(),
        **progress,
        "duplicated_messages": deployment.duplicated_messages,
        "held_readers": deployment.held_readers,
        "outages": recoveries,
        "caught_up_in": round(catching_up, 1),
        "seconds": round(time.monotonic() - began, 1),
        "options": asdict(options),
        "faults": [f"{each.at} {each.kind}" for each in faults],
    }


def run_scenes(options, arguments, folder, databases, node):
    """Run one schedule that has the option ``scheduling``, and return its result."""
    began = time.monotonic()
    node.delete_queues()
    with closing(Endpoints()) as endpoints:
        deployment = TwoWorkers(options, folder, databases[-1], node, None, endpoints)
        deployment.prepare()
        with closing(deployment):
            deployment.start()
            figures = Scheduling(deployment, arguments.patience).run()
    return {
        "seed": options.seed,
        "violations": _violations_of(deployment),
        **figures,
        "seconds": round(time.monotonic() - began, 1),
        "options": asdict(options),
    }


def _violations_of(deployment):
    return {
        code: {"count": len(examples), "examples": examples[:3]}
        for code, examples in deployment.violations.items()
    }


def main():
    arguments = parse_arguments()
    seeds = range(arguments.seed, arguments.seed + arguments.schedules)
    schedules = [choose(seed, arguments.transport, arguments.options) for seed in seeds]
    if schedules[0].cluster and not schedules[0].has_two_services:
        sys.exit("The option cluster needs --transport inbox.")
    signal.signal(signal.SIGTERM, _exit_cleanly)
    has_failed, node = False, None
    with ExitStack() as cleanup:
        base = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="outbox_faults_")))
        databases = [cleanup.enter_context(_SERVERS[arguments.database]())]
        if schedules[0].has_two_services:
            limits = [MAX_PACKET] if arguments.database == "mariadb" else []
            databases.append(cleanup.enter_context(_SERVERS[arguments.database](*limits)))
        if schedules[0].cluster:
            node = Cluster(cleanup.enter_context(running_cluster(base / "cluster")))
        elif any(options.broker or options.redis for options in schedules):
            node = Redis(base) if schedules[0].redis else RabbitMQ(base)
            cleanup.callback(node.kill)
            node.start()
        for options in schedules:
            folder = (arguments.keep or base) / f"seed-{options.seed}"
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            used_node = node if options.broker or options.redis else None
            run = run_scenes if options.scheduling else run_schedule
            result = run(options, arguments, folder.resolve(), databases, used_node)
            print(json.dumps(result), flush=True)
            has_failed |= bool(result["violations"])
    return int(has_failed)


def _exit_cleanly(*_):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # timeout(1) sends the signal twice.
    sys.exit("Stopped by SIGTERM.")


if __name__ == "__main__":
    sys.exit(main())
