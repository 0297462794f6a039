"""The checks of the set-up, and the entries of beat."""

import functools
import sys
from types import SimpleNamespace

import pydantic
import pytest
from celery import Celery, Task, signals
from django.core import checks

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.wakeups.routes import queue_names
from django_outbox.celery_workers import periodic
from django_outbox.conf import DATABASE_PUBLISHER, outbox_settings
from django_outbox.contrib.celery import ConsumerTask, add_consumer_queue
from django_outbox.event_types import event_type
from tests.support import celery_shop
from tests.support.celery_shop import shop
from tests.support.deliveries import book, booked, send
from tests.support.registries import forget_event_type

__all__ = ["shop"]

pytestmark = pytest.mark.slow


RELAY = "django_outbox.tasks.relay"


def reported():
    found = checks.run_checks(tags=["django_outbox"])
    return {each.id: f"{each.msg} {each.hint}" for each in found}


def test_a_complete_set_up_has_no_warning_and_uses_the_database(shop):
    shop.task()(book)
    assert (
        not {
            "django_outbox.W040",
            "django_outbox.E210",
            "django_outbox.W211",
            "django_outbox.E212",
            "django_outbox.E213",
        }
        & reported().keys()
    )
    assert outbox_settings().publishers["default"].backend == DATABASE_PUBLISHER


@pytest.mark.parametrize("path", ["nowhere:app", "json:nothing", "json:loads"])
def test_an_app_that_cannot_be_found_is_an_error(shop, settings, path):
    settings.OUTBOX = {"CELERY": {"APP": path}}
    assert path in reported()["django_outbox.E210"]


def test_a_missing_call_in_celery_py_is_reported(shop, monkeypatch):
    monkeypatch.setattr(celery_shop, "app", Celery(set_as_current=False, fixups=[]))
    assert "add_periodic_tasks(app)" in reported()["django_outbox.W211"]


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ({"topics": ()}, "django_outbox.E213", "topics=["),
        ({"base": Task}, "django_outbox.E213", "base=ConsumerTask"),
        ({"topics": "order.*"}, "django_outbox.E214", "topics=['order.*']"),
        ({"name": "x" * 101}, "django_outbox.E214", "invalid: the name must have 1 to 100"),
    ],
)
def test_a_task_that_gets_no_events_is_reported(shop, options, code, words):
    shop.task(**options)(book)
    assert words in reported()[code]


def test_a_task_needs_no_topics_if_its_app_reads_a_queue_of_events(shop):
    shop.task(topics=())(book)
    assert "django_outbox.E213" in reported()
    add_consumer_queue(shop.app, "invoices")
    assert "django_outbox.E213" not in reported()


def test_a_task_that_lacks_bind_is_an_error(shop):
    shop.task()(lambda self, message: None)
    assert "bind=True" in reported()["django_outbox.E214"]


def test_topics_without_the_setting_are_reported(shop, settings):
    shop.task()(book)
    settings.OUTBOX = {}
    assert '"APP"' in reported()["django_outbox.E213"]


@pytest.mark.parametrize(
    ("backend", "is_refused"),
    [
        ("rabbitmq.RabbitMQPublisher", True),
        ("local.LocalPublisher", False),
        ("locmem.LocMemPublisher", False),
    ],
)
def test_topics_that_go_only_to_a_broker_are_refused(shop, settings, backend, is_refused):
    shop.task()(book)
    elsewhere = {"default": {"BACKEND": f"django_outbox.publishers.{backend}"}}
    settings.OUTBOX = {**shop.outbox, "PUBLISHERS": elsewhere}
    assert (DATABASE_PUBLISHER in reported().get("django_outbox.E213", "")) is is_refused


def test_a_task_module_that_queries_does_not_keep_migrate_from_starting(
    shop, tmp_path, monkeypatch
):
    (tmp_path / "querying_tasks.py").write_text(
        "from django.db import connection\nconnection.cursor().execute('SELECT * FROM not_migrated')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    shop.app.conf.imports = ["querying_tasks"]
    assert "django_outbox.E212" not in reported()


def test_a_broken_task_module_is_reported_until_it_can_be_imported(shop, monkeypatch):
    shop.app.conf.imports = ["shop_tasks"]
    assert "ModuleNotFoundError" in reported()["django_outbox.E212"]
    monkeypatch.setitem(sys.modules, "shop_tasks", SimpleNamespace(__spec__=None))
    assert "django_outbox.E212" not in reported()


@pytest.mark.parametrize(
    ("tick", "interval", "max_seconds"), [(1, 1, 0.8), (30, 30, 24), (600, 600, 50), ("soon", 5, 4)]
)
def test_beats_entry_follows_the_tick(shop, settings, tick, interval, max_seconds):
    settings.OUTBOX = {"CELERY": {"TICK": tick}}
    signals.import_modules.send(sender=shop.app)
    entry = shop.app.conf.beat_schedule[RELAY]
    assert (entry["schedule"], entry["kwargs"]) == (interval, {"max_seconds": max_seconds})


def test_the_entries_survive_a_schedule_that_is_assigned_later(shop):
    shop.app.conf.beat_schedule = {"report": {"task": "report", "schedule": 60}}
    signals.import_modules.send(sender=shop.app)
    entries = {each["task"]: each for each in shop.app.conf.beat_schedule.values()}
    assert entries.keys() == {"report", RELAY, "django_outbox.tasks.prune"}
    assert entries[RELAY]["options"] == {}  # With expires, a long queue would discard every call.


def test_beat_slows_down_behind_an_unread_queue_but_never_stops(shop, monkeypatch):
    periodic._slow_down_behind_long_queues(SimpleNamespace(app=shop.app))
    now = 0
    monkeypatch.setattr(periodic, "monotonic", lambda: now)
    with shop.app.producer_or_acquire() as producer:
        for now in range(0, 3600, 5):  # noqa: B007 - the clock reads it
            shop.app.tasks[RELAY].apply_async(producer=producer)
        assert 30 <= len(shop.take()) <= 45
        shop.app.tasks[RELAY].apply_async(producer=producer)  # The queue has now been read.
    assert [each.headers["task"] for each in shop.take()].count(RELAY) == 1


@pytest.mark.parametrize("chosen_by", ["task", "entry", "routing key"])
def test_beat_measures_the_queue_that_gets_its_ticks(shop, monkeypatch, chosen_by):
    task, options, measured = shop.app.tasks[RELAY], {}, set()
    if chosen_by == "task":  # As task_annotations or the project's task class do.
        monkeypatch.setattr(task, "queue", "outbox", raising=False)
    elif chosen_by == "entry":
        options = {"queue": "outbox"}
    else:
        shop.app.amqp.queues.add("outbox", exchange="shop", routing_key="ticks")
        options = {"exchange": "shop", "routing_key": "ticks"}
    monkeypatch.setattr(task, "apply_async", lambda **options: None)
    monkeypatch.setattr(compat, "messages_ahead", lambda _, queue, __: measured.add(queue) or 0)
    periodic._slow_down_behind_long_queues(SimpleNamespace(app=shop.app))
    with shop.app.producer_or_acquire() as producer:
        for _ in range(10):
            task.apply_async(producer=producer, **options)
    assert measured == {"outbox"}


@pytest.mark.parametrize("name", [RELAY, "django_outbox.tasks.prune"])
def test_a_router_that_reads_arguments_does_not_stop_the_calls_of_beat(shop, name):
    shop.app.amqp.router.routes = [lambda name, args, kwargs, *_, **__: kwargs["region"]]
    shop.app.tasks[name].apply_async(kwargs={"max_seconds": 4})
    assert [each.headers["task"] for each in shop.take()] == [name]


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("retry", [900], "retry_schedule"),
        ("timeout", 5, "time_limit"),
        ("batch", 10, "@consumer"),
        ("open", False, "@consumer"),
        ("max_attempt", 1, "max_attempts?"),
        ("MAX_RATE", "1/s", "max_rate?"),
        ("max_concurency", 1, "max_concurrency?"),
        ("on_giveup", print, "on_give_up?"),
        ("timelimit", 5, "time_limit?"),
    ],
)
def test_an_option_that_a_task_ignores_is_reported(shop, name, value, advice):
    shop.task(**{name: value})(book)
    text = reported()["django_outbox.E266"]
    assert f"'ledger' has {name}," in text
    assert advice in text


def test_the_attributes_of_a_project_and_of_celery_are_not_reported(shop):
    class Own(ConsumerTask):
        model, team, topic, max_age, customer_name = "Invoice", "stock", "news", 5, "ada"

        def retry(self, *args, **kwargs):
            return super().retry(*args, **kwargs)

    of_celery = {"retry_backoff": 2, "retry_jitter": False, "retry_kwargs": {}, "rate_limit": "1/s"}
    shop.task(base=Own, autoretry_for=[OSError], max_retries=2, time_limit=5, **of_celery)(book)
    assert "django_outbox.E266" not in reported()


def test_an_attribute_that_the_task_reads_is_its_own(shop):
    shop.task(bind=True, timeout=5, autoretry_for=[OSError])(lambda self, message: self.timeout)
    shop.task(name="news", base=Task, bind=True, topics=["sport"])(lambda self: self.topics)
    assert not {"django_outbox.E266", "django_outbox.E213"} & reported().keys()


def test_an_attribute_that_a_decorator_or_getattr_reads_is_the_tasks_own(shop):
    def handler(self, message):
        return getattr(self, "batch", 1)

    @functools.wraps(handler)
    def limited(self, message):
        return self.timeout, handler(self, message)

    shop.task(bind=True, timeout=5, batch=2)(limited)
    assert "django_outbox.E266" not in reported()


@pytest.mark.parametrize("topics", [dict, [dict], [5], [dict, "order.*"]])
def test_topics_that_are_neither_patterns_nor_event_classes_are_an_error(shop, topics):
    shop.task(topics=topics)(book)
    assert "'ledger' is invalid" in reported()["django_outbox.E214"]


def test_a_task_that_names_an_event_class_gets_its_instances(shop):
    @event_type("parcel.sent")
    class ParcelSent(pydantic.BaseModel):
        n: int

    got = []
    try:
        shop.task(topics=[ParcelSent])(lambda message: got.append(message.event))
        assert not {"django_outbox.E213", "django_outbox.E214"} & reported().keys()
        send(7, topic="parcel.sent")
        shop.work()
    finally:
        forget_event_type("parcel.sent", 1)
    assert got == [ParcelSent(n=7)]


@pytest.mark.parametrize("route", [{"priority": 3}, {"routing_key": "other"}])
def test_a_route_without_a_queue_leads_to_the_default_queue(shop, route):
    shop.app.conf.task_routes = {"ledger": route}
    shop.task()(book)
    assert queue_names("ledger") == [shop.queue]
    send(1)
    shop.work()
    assert booked() == [1]
