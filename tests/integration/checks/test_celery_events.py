"""The checks for events that cannot reach their Celery task, or that its broker can lose."""

from __future__ import annotations

import pytest
from celery import Celery, Task, current_app

from django_outbox.celery_workers import installing
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask, add_consumer_queue

pytestmark = pytest.mark.slow

RABBITMQ, REDIS = "amqp://127.0.0.1:1//", "redis://127.0.0.1:1/0"
BACKEND = "django_outbox.publishers.celery.CeleryPublisher"
OURS = {f"django_outbox.{level}{number}" for level in "WE" for number in range(191, 200)}


@pytest.fixture
def project(outbox_settings, monkeypatch):
    """Make the current app, which has only the tasks of the test, and a publisher for it."""
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    before = current_app._get_current_object()

    def make(tasks, broker=RABBITMQ, own=(), **conf):
        app = Celery("shop", broker=broker, fixups=[])
        app.conf.update(conf)
        add_task(app, "unrelated", base=Task)
        for name in own:
            add_task(app, name)
        options = {"BACKEND": BACKEND, "APP": "celery:current_app", "QUEUE": "ledger"}
        outbox_settings(PUBLISHERS={"default": {**options, "TASKS": tasks}})
        return app

    with isolated_registry():
        yield make
    before.set_current()


@pytest.fixture
def found(run_checks):
    def run(*, deploy=True):
        messages = run_checks(deploy=deploy)
        return {each.id: each for each in messages if each.id in OURS}

    return run


@pytest.fixture
def with_deliveries(monkeypatch):
    target = "django_outbox.brokers.celery.events.checks.celery_app_path"
    return lambda: monkeypatch.setattr(target, lambda: "celery:current_app")


def add_task(app, name, base=ConsumerTask, **options):
    def run(message):
        pass

    app.task(name=name, base=base, shared=False, **options)(run)


@pytest.mark.parametrize("broker", [RABBITMQ, REDIS, "sqs://key:secret@127.0.0.1:1"])
@pytest.mark.parametrize("is_eager", [False, True])
def test_a_project_whose_workers_are_elsewhere_stays_quiet(project, found, broker, is_eager):
    project({"invoice.*": "ledger.book"}, broker, task_always_eager=is_eager)
    assert found() == {}


@pytest.mark.parametrize(
    ("tasks", "is_hidden"),
    [
        ({"user.*": "mail", "user.created": "crm"}, True),
        ({"#": "mail", "user.#": "crm"}, True),
        ({"user.created": "crm", "user.*": "mail"}, False),
        ({"user.*": "crm", "user.created": "crm"}, False),
        ({"user.*": "mail", "*.created": "crm"}, False),
    ],
)
def test_a_pattern_behind_an_earlier_one(project, found, tasks, is_hidden):
    project(tasks)
    assert set(found(deploy=False)) == ({"django_outbox.E191"} if is_hidden else set())


def test_a_task_without_the_mixin_stops_the_workers_that_read_its_queue(project, found):
    app = project({"#": "ledger.book"})
    add_task(app, "ledger.book", base=Task)
    assert set(found()) == {"django_outbox.W193"}
    add_consumer_queue(app, "ledger")
    assert set(found()) == {"django_outbox.E193"}
    with pytest.raises(SystemExit, match="E193"):
        installing._exit_if_checks_fail()


def test_a_consumer_that_nothing_calls(project, found, outbox_settings, settings):
    project({"#": "ledger.book"})
    consumer("invoice.*", name="mailer")(lambda message: None)
    assert "'mailer'" in found(deploy=False)["django_outbox.E194"].msg
    outbox_settings(TOPOLOGY={"URL": RABBITMQ, "QUEUES": {"ledger": {}}})
    assert set(found()) == {"django_outbox.E194"}
    outbox_settings(TOPOLOGY={"URL": RABBITMQ, "QUEUES": {"mail": {"BINDINGS": ["invoice.*"]}}})
    assert found() == {}
    local = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
    outbox_settings(
        TOPOLOGY={},
        PUBLISHERS={**settings.OUTBOX["PUBLISHERS"], "local": local},
        ROUTES=[("#", {"publisher": ["default", "local"]})],
    )
    assert found() == {}


def test_eager_mode_is_reported_if_the_tasks_are_this_projects(project, found):
    project({"#": "testapp.book"}, task_always_eager=True)
    assert set(found(deploy=False)) == {"django_outbox.W195"}
    add_consumer_queue(project({"#": "book"}, task_always_eager=True), "ledger")
    assert set(found(deploy=False)) == {"django_outbox.W195"}


def test_redis_holds_the_only_copy_of_events_for_own_tasks(project, found):
    project({"#": "ledger.book"}, REDIS, own=["ledger.book"])
    assert "add_periodic_tasks" in found()["django_outbox.W197"].hint
    assert found(deploy=False) == {}
    project({"#": "ledger.book"}, RABBITMQ, own=["ledger.book"])
    assert found() == {}


@pytest.mark.parametrize(
    ("policy", "limit", "evicts"),
    [("allkeys-lru", "1gb", True), ("allkeys-lru", 0, False), ("volatile-lru", "1gb", False)],
)
def test_a_redis_that_evicts_queues(project, found, redis_server, policy, limit, evicts):
    redis_server.client.config_set("maxmemory-policy", policy)
    redis_server.client.config_set("maxmemory", limit)
    project({"#": "ledger.book"}, redis_server.url)
    assert set(found()) == ({"django_outbox.W198"} if evicts else set())


@pytest.mark.parametrize(
    ("broker", "cache", "is_shared"),
    [
        (REDIS, {"LOCATION": "redis://:secret@localhost:1"}, True),
        (REDIS, {"LOCATION": ["redis://127.0.0.1:1/0", "redis://127.0.0.1:2/0"]}, True),
        (REDIS, {"LOCATION": "redis://127.0.0.1:1/1"}, False),
        (REDIS, {"LOCATION": "redis://127.0.0.1:1", "OPTIONS": {"db": "1"}}, False),
        (REDIS, {"LOCATION": "redis://127.0.0.1:2/0"}, False),
        ("redis+socket:///no/r.sock?virtual_host=2", {"LOCATION": "unix:///no/r.sock?db=2"}, True),
        ("redis+socket:///no/r.sock", {"LOCATION": "unix:///no/r.sock?db=2"}, False),
    ],
)
def test_a_cache_in_the_brokers_database(project, found, settings, broker, cache, is_shared):
    project({"#": "ledger.book"}, broker)
    backend = "django.core.cache.backends.redis.RedisCache"
    settings.CACHES = {**settings.CACHES, "pages": {"BACKEND": backend, **cache}}
    assert set(found()) == ({"django_outbox.W199"} if is_shared else set())
    assert "secret" not in str(found())


def test_tasks_and_consumers_that_get_deliveries_are_not_reported(project, found, with_deliveries):
    app = project({"user.created": "crm"}, REDIS)
    add_task(app, "crm", topics=["user.created"])
    consumer("user.*", name="mailer")(lambda message: None)
    assert set(found()) == {"django_outbox.E194", "django_outbox.W197"}
    with_deliveries()
    assert found() == {}
    project({"user.created": "crm"}, REDIS, own=["crm"])
    assert set(found()) == {"django_outbox.W197"}


@pytest.mark.parametrize(
    ("task", "usually", "on_deploy"),
    [("ledger.books", 0, 0), ("ledger.book", 0, 1), ("testapp.book", 1, 1)],
)
def test_an_unknown_queue_is_reported_only_for_own_tasks(
    project, run_checks, found, task, usually, on_deploy
):
    project({"#": task}, own=["ledger.book", "testapp.book"])
    for deploy, number in ((False, usually), (True, on_deploy)):
        assert [each.id for each in run_checks(deploy=deploy)].count("django_outbox.W183") == number
    assert found() == {}


def test_a_consumer_task_needs_the_setting_app(project, ids, outbox_settings):
    app = project({"#": "ledger.book"})
    assert "django_outbox.E223" not in ids(deploy=True)
    add_task(app, "ledger.book", max_rate="5/s")
    assert "django_outbox.E223" in ids(deploy=True)
    with pytest.raises(SystemExit, match="E223"):
        installing._exit_if_checks_fail()
    outbox_settings(CELERY={"APP": "celery:current_app"})
    assert "django_outbox.E223" not in ids(deploy=True)


def test_options_that_contradict_each_other(project, run_checks, outbox_settings):
    add_task(project({"#": "ledger.book"}), "ledger.book", max_attempts=1, retry_schedule=[1])
    outbox_settings(CELERY={"APP": "celery:current_app"})
    errors = [each.msg for each in run_checks() if each.is_serious()]
    assert any("'ledger.book'" in each and "max_attempts" in each for each in errors)
