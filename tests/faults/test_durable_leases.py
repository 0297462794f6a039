"""A worker keeps the leases of its running tasks with few connections, whatever happens around them."""

import signal
import time
from contextlib import closing
from uuid import uuid4

import pytest
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.observed import LEASE, TICK, open_site, site, wait_until
from tests.support.workers import SHIPPED_GRACE
from tests.transports import observed_app

__all__ = ["open_site", "site"]

pytestmark = on_postgresql


def query(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


class Role:
    """The workers' database user. Its limit keeps a faulty worker from filling the server."""

    def __init__(self):
        self.name, password = f"worker_{uuid4().hex[:12]}", uuid4().hex
        self.settings = {"USER": self.name, "PASSWORD": password}
        self._sessions = f"FROM pg_stat_activity WHERE usename = '{self.name}'"
        query(
            f"CREATE ROLE {self.name} LOGIN PASSWORD '{password}' CONNECTION LIMIT 20"
            " IN ROLE pg_read_all_data, pg_write_all_data"
        )

    def limit(self, connections):
        query(f"ALTER ROLE {self.name} CONNECTION LIMIT {connections}")

    def lock_out(self):
        self.limit(0)
        query(f"SELECT pg_terminate_backend(pid) {self._sessions}")

    def connections(self):
        """Count the sessions that two looks find, because the server lists a closed one for a moment."""
        before = set(query(f"SELECT pid {self._sessions}"))
        time.sleep(0.05)
        return len(before & set(query(f"SELECT pid {self._sessions}")))

    def close(self):
        self.lock_out()
        query(f"DROP ROLE {self.name}")


@pytest.fixture
def role(database):
    with closing(Role()) as made:
        yield made


@pytest.fixture
def other_role(database):
    with closing(Role()) as made:
        yield made


def held_calls(site, count, name="call"):
    return [site.call(f"{name}-{each}").hold() for each in range(count)]


def send_event(call):
    with transaction.atomic():
        enqueue("observed.happened", {"id": call.id})
    return call


def leases():
    return set(Delivery.objects.running().values_list("id", "lease_expires_at"))


def assert_each_runs_once(site):
    for call in site.calls.values():
        call.release()
    site.settle()
    assert {each.id: each.runs for each in site.calls.values()} == dict.fromkeys(site.calls, 1)
    assert list(Delivery.objects.values_list("status", flat=True)) == ["done"] * len(site.calls)


def keep_workers_looking(site, seconds):
    """Send calls for this long, so that the workers have every chance to take another call over."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        site.call(uuid4().hex).send().wait_for("task_postrun")


@pytest.mark.full_except("prefork-4")
@pytest.mark.parametrize(
    ("pool", "tasks", "events", "allowed"),
    [
        ("gevent", 60, 0, 5),
        ("threads", 30, 0, 5),
        ("prefork", 4, 0, 4 + 2),
        # Each handler has a connection of its own for its transaction.
        ("gevent", 0, 7, 7 + 5),
        ("threads", 0, 7, 7 + 5),
        ("prefork", 0, 4, 4 + 4 + 2),
    ],
)
def test_a_busy_worker_needs_few_connections(role, site, pool, tasks, events, allowed):
    observed_app.add_consumer(site.app)
    site.worker(pool, tasks + events, database=role.settings, CHILD_CONSUMES="1")

    def count_until(condition, what):
        def is_reached():
            assert role.connections() <= allowed
            return condition()

        wait_until(is_reached, what)

    calls = held_calls(site, tasks + events)
    with transaction.atomic():
        for call in calls[:tasks]:
            call.send("late")
    for call in calls[tasks:]:
        send_event(call).wait_for("began")
    count_until(lambda: all(each.runs for each in calls), "all calls are running")
    first = leases()
    count_until(lambda: len(leases() - first) == len(calls), "every lease has been renewed")
    for call in calls:
        call.release()
    count_until(lambda: not Delivery.objects.open().exists(), "all calls have ended")
    assert_each_runs_once(site)
    assert "too many connections" not in site.log


@pytest.mark.full
def test_a_task_needs_no_connection_to_call_another(role, site):
    site.worker("gevent", 30, database=role.settings)
    calls = [each.send("calling") for each in held_calls(site, 30)]
    wait_until(lambda: all(each.runs for each in calls), "all calls are running")
    assert role.connections() <= 5
    for each in calls:
        site.call(f"{each.id}-child")
    assert_each_runs_once(site)


@pytest.mark.full
@pytest.mark.parametrize(("pool", "concurrency"), [("gevent", 30), ("threads", 30), ("prefork", 4)])
def test_a_full_server_slows_a_worker_down_but_does_not_stop_it(role, site, pool, concurrency):
    observed_app.add_consumer(site.app)
    site.worker(pool, concurrency, database=role.settings, CHILD_CONSUMES="1")
    role.lock_out()
    role.limit(3)
    with transaction.atomic():
        calls = [each.send() for each in held_calls(site, concurrency)]
        for each in range(5):
            send_event(site.call(f"event-{each}"))
    wait_until(lambda: any(each.runs for each in calls), "a call is running")
    first = leases()
    wait_until(lambda: not first & leases(), "the leases have been renewed")
    assert_each_runs_once(site)


@pytest.mark.full
def test_a_task_that_outlives_an_outage_of_the_database_does_not_start_again(
    role, other_role, site
):
    for pool, count in [("prefork", 2), ("threads", 4)]:
        site.worker(
            pool, count, "--prefetch-multiplier", "1", database=role.settings, **SHIPPED_GRACE
        )
        for call in held_calls(site, count, pool):
            call.send("late").wait_for("began")
    site.worker("threads", 8, database=other_role.settings, **SHIPPED_GRACE)
    site.call("plain").hold().send().wait_for("began")
    ending = site.call("ends-in-the-outage").hold().send().wait_for("began")
    role.lock_out()
    other_role.lock_out()
    ending.release()
    site.call("sent-in-the-outage").send()
    time.sleep(LEASE + TICK)
    other_role.limit(20)  # The worker with free threads is the first to reach the database again.
    after = site.call("sent-after-the-outage").send()
    wait_until(lambda: after.runs or other_role.connections(), "that worker has connected")
    time.sleep(TICK)
    role.limit(20)
    keep_workers_looking(site, 3 * TICK)
    assert_each_runs_once(site)
    assert [each.id for each in site.calls.values() if each.steps("errback")] == []


def test_a_task_keeps_its_lease_during_a_warm_shutdown(site):
    stopping = []
    for pool in ("prefork", "threads", "gevent"):
        stopping.append(site.worker(pool, 1, "--prefetch-multiplier", "1"))
        site.call(pool).hold().send("late").wait_for("began")
    for worker in stopping:
        worker.signal(signal.SIGTERM)
    site.worker("threads", 4)
    keep_workers_looking(site, LEASE + 2 * TICK)
    assert_each_runs_once(site)
    assert [each.wait() for each in stopping] == [0, 0, 0]


@pytest.mark.full
def test_calls_start_end_and_keep_their_leases_while_another_greenlet_runs_an_event_loop(site):
    site.worker("gevent", 10)
    ending = [each.send("late").wait_for("began") for each in held_calls(site, 3)]
    site.call("loop").hold().signature("loop").delay()
    site.call("loop").wait_for("began")
    first = leases()
    for call in [*ending, site.call("new").send()]:
        call.release()
        call.wait_for_status("done")
    wait_until(lambda: leases() - first, "the lease has been renewed")
    assert_each_runs_once(site)
