"""Fixtures of all tests: the database a test runs on, and clean tables around it."""

from __future__ import annotations

import gc
import os
import random
import sys
import sysconfig
import time
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import celery
import hypothesis
import pytest
import redis
from django.conf import settings
from django.db import connections
from django.test.utils import setup_databases, teardown_databases
from pytest_django.plugin import DjangoDbBlocker

from django_outbox import observers
from django_outbox.databases import Database, database_for
from django_outbox.publishers import locmem
from tests.support import services
from tests.support.aliases import point_default_at
from tests.support.children import python_path
from tests.support.levels import QUICK, THOROUGH_FOLDERS, has_no_quick_test, mark_levels
from tests.support.mongodb import mongodb
from tests.support.rabbitmq import rabbitmq, rabbitmq_node, rabbitmq_publisher, rabbitmq_vhost
from tests.support.redis_server import redis_server
from tests.support.tables import Cleaner, empty_tables

__all__ = [
    "empty_tables",
    "mongodb",
    "rabbitmq",
    "rabbitmq_node",
    "rabbitmq_publisher",
    "rabbitmq_vhost",
    "redis_server",
]

_URLS = {"postgresql": services.POSTGRESQL_URL, "mysql": services.MYSQL_URL}
_NAMES = {"postgresql": "PostgreSQL", "mysql": "MariaDB"}

_NEXT_TEST_EMPTIES = pytest.StashKey[bool]()

# How long an example takes says more about the machine than about the code.
hypothesis.settings.register_profile(
    "patient", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("patient")
# Otherwise the first app that a test creates becomes the default, and later tests use its broker.
celery.current_app.set_default()


def pytest_configure() -> None:
    """Give the Pythons that this one starts large pages of memory, with which they start a fifth faster."""
    if sysconfig.get_config_var("WITH_MIMALLOC") and sys.platform == "linux":
        os.environ.setdefault("PYTHONMALLOC", "mimalloc")
        os.environ.setdefault("MIMALLOC_ALLOW_LARGE_OS_PAGES", "1")


@pytest.hookimpl(wrapper=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> Generator[None, int, int]:
    """Use all cores, unless only files are named or the tests' output is wanted. ``-n 4`` overrides this."""
    cores = yield
    paths = [config.invocation_params.dir / each.partition("::")[0] for each in config.args]
    if all(path.is_file() for path in paths) or config.option.capture == "no":
        return 0
    # One more, because tests often wait. More than eight would use up PostgreSQL's 100 connections.
    return min(cores + 1, 8)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests stay to the end: the garbage collector need not go through them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(20_000)  # With the default, collections take 4% of the tests' time.
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep each process of the quick suite from compiling and importing tests that it would deselect."""
    is_quick_suite = config.option.markexpr == QUICK and not config.option.file_or_dir
    return (is_quick_suite and has_no_quick_test(collection_path)) or None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """In a fresh clone, let one process compile a test module and its imports while the others wait."""
    with ExitStack() as stack:
        if isinstance(collector, pytest.Module) and _will_be_compiled(collector.path):
            import fcntl

            fcntl.flock(stack.enter_context(collector.path.open("rb")), fcntl.LOCK_EX)
        return (yield)


def _will_be_compiled(path: Path) -> bool:
    if sys.platform == "win32" or sys.dont_write_bytecode:
        return False
    return not any(path.parent.glob(f"__pycache__/{path.stem}.{sys.implementation.cache_tag}*"))


@pytest.hookimpl(tryfirst=True)  # before -m chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    mark_levels(items, settings.TEST_DEFAULT_DATABASE)
    _spread_waiting_tests(items)


def _spread_waiting_tests(items: list[pytest.Item]) -> None:
    """Spread the files whose tests mostly wait for other processes evenly among the others.

    They would otherwise all be left for the end of a run, and the processors would be partly idle.
    """
    waits = [item.path.parent.name in {*THOROUGH_FOLDERS, "docs"} for item in items]
    totals, seen = Counter(waits), Counter[bool]()
    places: dict[Path, float] = {}
    for item, kind in zip(items, waits, strict=True):
        places.setdefault(item.path, seen[kind] / totals[kind])
        seen[kind] += 1
    items.sort(key=lambda item: places[item.path])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Note whether the next test starts by emptying the same tables, which often takes longer than a test."""
    item.stash[_NEXT_TEST_EMPTIES] = (
        nextitem is not None
        and nextitem.parent is item.parent
        and _alias_of(nextitem) == _alias_of(item)
        and not any(mark.name in {"skip", "skipif"} for mark in nextitem.iter_markers())
    )


def _alias_of(item: pytest.Item) -> str | None:
    """Return the database that the fixture ``database`` gives this test, if it uses the fixture."""
    if "database" not in getattr(item, "fixturenames", ()):
        return None
    params = item.callspec.params if hasattr(item, "callspec") else {}
    return params.get("database", settings.TEST_DEFAULT_DATABASE)


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Name tests by what is short: long texts here are keys and tokens made by chance, and tests that
    are shared out among processes have to have the same names in each."""
    return argname if isinstance(val, str | bytes) and len(val) > 30 else None


@pytest.fixture(scope="session")
def django_db_setup(django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """Make the test databases of every alias: any test may ask for any of them."""
    with django_db_blocker.unblock():
        made = setup_databases(verbosity=0, interactive=False, serialized_aliases=())
    yield
    with django_db_blocker.unblock():
        connections.close_all()
        teardown_databases(made, verbosity=0)


@pytest.fixture(scope="session")
def table_cleaner(django_db_setup: None) -> Iterator[Cleaner]:
    with closing(Cleaner()) as cleaner:
        yield cleaner


@pytest.fixture
def database(
    request: pytest.FixtureRequest, table_cleaner: Cleaner, django_db_blocker: DjangoDbBlocker
) -> Iterator[Database]:
    """The database of the test, with real commits; tables are emptied afterwards.

    The markers in ``tests/support/databases.py`` run one test on several databases. Without one,
    the test runs on the default database, which is PostgreSQL if it is reachable.
    """
    alias: str = getattr(request, "param", settings.TEST_DEFAULT_DATABASE)
    found = request.getfixturevalue("mongodb") if alias == "mongodb" else None
    if alias in _URLS:
        services.require(_URLS[alias], _NAMES[alias])
    with django_db_blocker.unblock():
        point_default_at(alias, found)
        table_cleaner.empty_tables()
        connections["default"].ensure_connection()
        locmem.outbox.clear()  # what relays of earlier tests have published
        try:
            yield database_for("default")
        finally:
            try:
                # All of them: a test that ends a server's connections ends those of every alias.
                connections.close_all()
                if not request.node.stash.get(_NEXT_TEST_EMPTIES, False):
                    table_cleaner.empty_tables()
            finally:
                point_default_at(settings.TEST_DEFAULT_DATABASE)


@pytest.fixture(scope="session", autouse=True)
def redis_sockets_are_closed() -> Iterator[None]:
    """Celery leaves those of its result backends to the garbage collector, whose warning fails a later test."""
    connect = redis.Connection._connect
    with ExitStack() as sockets, pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            redis.Connection, "_connect", lambda self: sockets.enter_context(connect(self))
        )
        yield


@pytest.fixture(scope="session", autouse=True)
def pages_take_their_time() -> Iterator[None]:
    """After two or three seconds they show what they have. Tests of that set a time of their own."""
    with pytest.MonkeyPatch.context() as patched:
        for name in (
            "admin.lists.SECONDS",
            "admin.search.SECONDS",
            "operations.monitoring.backlog.BROKER_TIMEOUT",
            "brokers.rabbitmq.monitor._PATIENCE",
            "brokers.rabbitmq.dead_letters._COUNT_TIMEOUT",
            "brokers.rabbitmq.dead_letters._RETURN_TIMEOUT",
        ):
            patched.setattr(f"django_outbox.{name}", 15.0)
        yield


@pytest.fixture(scope="session", autouse=True)
def no_retry_is_due_at_once() -> Iterator[None]:
    """Keep the random backoff out of the lowest quarter of its range.

    After a backoff of a few milliseconds, ``drain()`` would try a failed message a second time, and a
    test that counts attempts would fail by chance. Tests of the backoff pass their own generator.
    """

    def uniform(self: random.Random, lowest: float, highest: float) -> float:
        return random.Random.uniform(self, lowest or highest / 4, highest)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(random.SystemRandom, "uniform", uniform)
        yield


@pytest.fixture(scope="session", autouse=True)
def children_start_quickly() -> Iterator[None]:
    """Tests start hundreds of Pythons, and Erlang machines, whose idle threads spin unless told."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PYTHONPATH", python_path(Path(__file__).parent / "support" / "startup"))
        patched.setenv("RABBITMQ_CTL_ERL_ARGS", "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none")
        yield


@pytest.fixture
def no_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the test's processes import everything themselves. See tests/support/forks.py."""
    monkeypatch.setenv("TEST_NO_FORKS", "1")


@pytest.fixture(autouse=True)
def connections_open_quickly(request: pytest.FixtureRequest) -> Iterator[None]:
    """Connect to the local PostgreSQL without TLS, which doubles the cost of a connection.

    The tests of broken connections still use TLS if the server offers it.
    """
    is_configured = {"TEST_POSTGRESQL_URL", "PGSSLMODE"} & os.environ.keys()
    with pytest.MonkeyPatch.context() as patched:
        if not is_configured and request.path.parent.name not in {"databases", "faults"}:
            patched.setenv("PGSSLMODE", "disable")
        yield


@pytest.fixture(autouse=True)
def nobody_watches_afterwards() -> Iterator[None]:
    """An observer that stays behind would watch the tests after it: the one that left it fails."""
    before = observers._observers
    yield
    assert observers._observers == before


@pytest.fixture(autouse=True)
def no_task_of_another_test_reacts(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep the check E220 from seeing the tasks that other test modules have imported."""
    paths = getattr(
        sys.modules.get("django_outbox.django_tasks.options"), "_needing_deliveries", set()
    )
    own = getattr(request.module, "__name__", "")
    others = {each for each in paths if not each.startswith(f"{own}.")}
    paths -= others
    yield
    paths |= others


@pytest.fixture(autouse=True)
def no_migration_is_running() -> None:
    """Forget a ``migrate`` that an earlier test let fail, which would exempt task calls in this one."""
    if state := sys.modules.get("django_outbox.brokers.celery.state"):
        state._migrating.clear()


@pytest.fixture(autouse=True)
def no_key_is_due_for_verification() -> None:
    """A key's fingerprint is read once a minute, which must not add to the queries that a test counts."""
    if fingerprints := sys.modules.get("django_outbox.encryption.keys.fingerprints"):
        for due in (fingerprints._verified, fingerprints._absent):
            due.update(dict.fromkeys(due, time.monotonic() + fingerprints.KNOWN_FOR))


@pytest.fixture
def outside_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the sign of Django's test environment, which lifts the refusals of a deployment."""
    monkeypatch.delattr("django.core.mail.outbox")


@pytest.fixture
def outbox_settings(settings: Any) -> Any:
    """Change keys of ``settings.OUTBOX`` for one test: ``outbox_settings(LEASE=5)``."""

    def change(**keys: Any) -> None:
        settings.OUTBOX = {**settings.OUTBOX, **keys}

    return change
