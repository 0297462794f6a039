"""A few short schedules of the seeded fault runner. seeded/README.md shows how to run more."""

import json
import subprocess
import sys
from pathlib import Path

import django
import pytest

from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.rabbitmq import Node

SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}
EVERYTHING = {"webhooks": True, "tasks": django.VERSION >= (6, 0), "drop_stale": True}


def run(folder, server, arguments, **options):
    """Run one schedule, and return its result. The logs stay in the folder."""
    SERVERS[server].require()
    if options["broker"]:
        Node.require()
    command = [sys.executable, "-m", "tests.faults.seeded", f"--database={server}"]
    command += [*arguments.split(), f"--options={json.dumps(options)}", f"--keep={folder}"]
    root = Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE) as runner:
        try:
            output, _ = runner.communicate()
        finally:
            runner.terminate()  # After a timeout, this lets the runner stop its servers.
    assert output, "The runner has failed. See its error output."
    result = json.loads(output)
    assert runner.returncode == bool(result["violations"])
    return result


@pytest.mark.parametrize(
    ("server", "seed", "options"),
    [
        ("postgresql", 1, {"broker": True, "combined": False, "batch": None, "concurrency": 1}),
        ("mariadb", 2, {"broker": False, "combined": True, "batch": 20, "concurrency": 3}),
    ],
    ids=SERVERS,
)
def test_the_database_transport_keeps_its_guarantees(tmp_path, server, seed, options):
    result = run(tmp_path, server, f"--seed={seed} --seconds=6", **EVERYTHING, **options)

    assert result["violations"] == {}
    assert result["effects"] > 0
    assert result["webhooks"] > 0
    assert (result["published"] > 0) == options["broker"]


@pytest.mark.deep
@pytest.mark.parametrize(
    "only", ["database.failover", "database.switchover", "consumer.database.silent"]
)
def test_the_shop_finds_its_database_again(tmp_path, only):
    options = {"broker": False, "combined": True}

    result = run(
        tmp_path, "postgresql", f"--only={only} --most=1 --seconds=10", **EVERYTHING, **options
    )

    assert result["violations"] == {}
    assert len(result["faults"]) == 1


@pytest.mark.deep
@pytest.mark.parametrize("server", SERVERS)
def test_rabbitmq_and_celery_keep_their_guarantees(tmp_path, server):
    options = {"broker": True, "celery": True, "partitions": 3}

    result = run(tmp_path, server, "--transport=rabbitmq", **EVERYTHING, **options)

    assert result["violations"] == {}
    assert result["effects"] > 0


@pytest.mark.timeout(600)
def test_celerys_workers_keep_the_guarantees_of_events_and_durable_tasks(tmp_path):
    options = {"woken": True, "broker": True, "gevent": False, "results": False}

    result = run(tmp_path, "postgresql", "--seed=3 --seconds=8", **EVERYTHING, **options)

    assert result["violations"] == {}
    assert result["effects"] > 0
    assert result["webhooks"] > 0
    assert result["durable_calls"] > 0
    assert result["most_rounds"] > 0


def test_durable_tasks_on_redis_survive_kills_flushes_duplicates_and_backend_outages(tmp_path):
    kinds = "celery.kill celery.child broker.purge broker.duplicate backend.unreachable"
    options = {"woken": True, "broker": False, "redis": True, "gevent": True, "results": True}

    result = run(
        tmp_path, "postgresql", f"--seed=8 --seconds=8 --only {kinds}", backlog=False, **options
    )

    assert result["violations"] == {}
    assert {each.split()[1] for each in result["faults"]} == set(kinds.split())
    assert result["durable_calls"] > 0


@pytest.mark.deep
def test_the_oracle_notices_deliberate_bugs_in_durable_tasks(tmp_path):
    mutations = ["repeat_every_call", "no_transaction", "no_next_steps", "no_order"]
    options = {"woken": True, "broker": False, "redis": True, "mutations": mutations}

    result = run(tmp_path, "postgresql", "--seconds=30 --most=0", backlog=False, **options)

    assert {"call_lost", "call_not_exactly_once"} <= result["violations"].keys()


def test_the_oracle_notices_deliberate_bugs(tmp_path):
    mutations = ["settle_before_handler", "wrong_owner"]
    options = {"broker": False, "combined": True, "webhooks": True, "mutations": mutations}

    result = run(tmp_path, "postgresql", "--seconds=3 --most=0", **options)

    assert {"effect_lost", "webhook_lost", "webhook_misdirected"} <= result["violations"].keys()
