"""A few short schedules of the seeded fault runner. seeded/README.md shows how to run more."""

import json
import subprocess
import sys
from pathlib import Path

import django
import pytest

from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.rabbitmq import Node
from tests.support.rabbitmq_cluster import require_cluster

SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}
EVERYTHING = {"webhooks": True, "tasks": django.VERSION >= (6, 0), "drop_stale": True}
QUICK_SERVICES = {"broker": True, "gevent": False, "handler_seconds": 0.001}


def run(folder, server, arguments, **options):
    """Run one schedule, and return its result. The logs stay in the folder."""
    [result] = run_series(folder, server, arguments, **options)
    return result


def run_series(folder, server, arguments, **options):
    """Run the schedules on the same servers, and return their results."""
    SERVERS[server].require()
    if options.get("cluster"):
        require_cluster()
    elif options["broker"]:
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
    results = [json.loads(line) for line in output.splitlines()]
    assert runner.returncode == any(each["violations"] for each in results)
    return results


@pytest.mark.full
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


@pytest.mark.full
def test_durable_tasks_on_redis_survive_kills_flushes_duplicates_and_backend_outages(tmp_path):
    kinds = "celery.kill celery.child broker.purge broker.duplicate backend.unreachable"
    options = {"woken": True, "broker": False, "redis": True, "gevent": True, "results": True}

    result = run(
        tmp_path, "postgresql", f"--seed=8 --seconds=8 --only {kinds}", backlog=False, **options
    )

    assert result["violations"] == {}
    assert {each.split()[1] for each in result["faults"]} == set(kinds.split())
    assert result["durable_calls"] > 0


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        {"redis": True, "pool": "prefork", "prefetch": "default", "replaced": "process"}
        | {"tie": "max_concurrency", "has_room": True},
        {"redis": False, "pool": "threads", "prefetch": "late", "tie": "order", "priorities": True},
    ],
    ids=["redis", "rabbitmq"],
)
@pytest.mark.timeout(600)
def test_limited_and_ordered_calls_respect_celerys_scheduling(tmp_path, options):
    broker = not options["redis"]

    result = run(
        tmp_path, "postgresql", "", scheduling=True, broker=broker, backlog=False, **options
    )

    assert result["violations"] == {}
    assert "priority-backlog" in result["scenes"]
    assert ("direct-backlog" in result["scenes"]) == (options["prefetch"] == "late")


@pytest.mark.deep
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("broker", "priorities", "count"),
    [("redis", True, 9), ("rabbitmq", True, 6), ("rabbitmq", False, 6)],
)
def test_the_rules_of_scheduling_hold_in_each_pool_with_each_kind_of_prefetching(
    tmp_path, broker, priorities, count
):
    options = {"scheduling": True, "redis": broker == "redis", "broker": broker == "rabbitmq"}

    results = run_series(
        tmp_path, "postgresql", f"--schedules={count}", priorities=priorities, **options
    )

    assert [each["violations"] for each in results] == [{}] * count
    assert all(each["most_rounds"] > 0 for each in results)


@pytest.mark.full
@pytest.mark.timeout(600)
def test_two_services_keep_effects_and_order_while_the_reader_fails(tmp_path):
    kinds = "reader.kill reader.pause.before_commit database.unreachable broker.unreachable"
    arguments = f"--transport=inbox --seed=562 --schedules=2 --seconds=4 --most=4 --only {kinds}"

    classic, quorum = run_series(tmp_path, "postgresql", arguments, **QUICK_SERVICES)

    assert not classic["options"]["quorum"]
    assert quorum["options"]["quorum"]
    assert classic["options"]["cloud_events"] != quorum["options"]["cloud_events"]
    for result in (classic, quorum):
        assert result["violations"] == {}
        assert result["effects"] > 0
        assert result["held_readers"] == sum("reader." in each for each in result["faults"])
    faults = {each.split()[1] for each in classic["faults"] + quorum["faults"]}
    assert len(faults) == 5


@pytest.mark.deep
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("server", SERVERS)
def test_two_services_keep_their_guarantees_under_all_faults(tmp_path, server):
    results = run_series(tmp_path, server, "--transport=inbox --schedules=4", broker=True)

    assert [each["violations"] for each in results] == [{}] * 4


@pytest.mark.deep
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("server", "seed", "outages"),
    [
        ("postgresql", 1, "node.follower reader.reject reader.freeze database.down task"),
        ("mariadb", 2, "node.leader reader.stall database.locked backlog"),
    ],
    ids=SERVERS,
)
def test_two_services_on_a_cluster_recover_without_an_operator(tmp_path, server, seed, outages):
    kinds = [f"outage.{each}" for each in outages.split()]
    only = " ".join([*kinds, "reader celery relay database broker operator"])
    arguments = f"--transport=inbox --seed={seed} --seconds=8 --patience=180 --only {only}"

    result = run(tmp_path, server, arguments, cluster=True, **QUICK_SERVICES)

    assert result["violations"] == {}
    assert result["outages"].keys() == set(kinds)
    assert result["faults"]


@pytest.mark.deep
@pytest.mark.timeout(900)
def test_the_oracle_notices_a_reader_that_uses_up_the_delivery_limit(tmp_path):
    arguments = "--transport=inbox --only outage.database.down --seconds=1 --patience=30"
    options = {"cluster": True, "mutations": ["return_unstored"], **QUICK_SERVICES}

    result = run(tmp_path, "postgresql", arguments, **options)

    assert "dead_letter_unexpected" in result["violations"]


@pytest.mark.deep
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("mutation", "code"),
    [("ack_before_commit", "effect_lost"), ("no_order", "effect_out_of_order")],
)
def test_the_oracle_notices_deliberate_bugs_in_the_durable_inbox(tmp_path, mutation, code):
    arguments = "--transport=inbox --seed=4 --only reader.kill.before_commit --most=2 --patience=30"

    result = run(tmp_path, "postgresql", arguments, mutations=[mutation], **QUICK_SERVICES)

    assert code in result["violations"]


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
