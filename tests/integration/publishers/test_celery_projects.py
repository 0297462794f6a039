"""Task calls in existing projects: other base classes, mocks, migrations, and calls that bypass the outbox."""

import logging
import os
import subprocess
import sys
from contextlib import suppress
from unittest import mock
from uuid import uuid4

import pytest
from celery import Celery, Task, chord, signals
from celery.app.trace import trace_task
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from prometheus_client import CollectorRegistry

from django_outbox.brokers.celery import state
from django_outbox.contrib import prometheus
from django_outbox.contrib.celery import ConsumerTask, OutboxCelery, OutboxTask, send_through_outbox
from django_outbox.durable.calls import bypass, once
from django_outbox.models import OutboxMessage
from tests.support.celery_apps import no_app_stays

__all__ = ["no_app_stays"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_app_stays", "database")]


def nothing(*args, **kwargs):
    pass


def make_app(cls=OutboxCelery, **options):
    app = cls(
        "shop", broker="memory://", backend="cache+memory://", set_as_current=False, **options
    )
    app.conf.task_default_queue = uuid4().hex
    return app


def make_task(app, name="shop.mail", **options):
    return app.task(name=name, shared=False, lazy=False, **options)(nothing)


def sent(app):
    """Take the names of the tasks that reached the broker."""
    with app.connection_for_read() as connection:
        get = connection.default_channel.basic_get
        queue = app.conf.task_default_queue
        return [each.headers["task"] for each in iter(lambda: get(queue, no_ack=True), None)]


class TheirTask(DjangoTask):
    def delay_on_commit(self, *args, **kwargs):
        return super().delay_on_commit(*args, **kwargs)


def by_task_cls():
    return make_task(make_app(task_cls=TheirTask))


def by_base():
    return make_task(make_app(), base=TheirTask)


def by_class():
    class Mail(TheirTask):
        name = "shop.mail"

        def run(self, number):
            pass

    return make_app().register_task(Mail())


def before_the_set_up():
    task = make_task(make_app(Celery), base=TheirTask)
    send_through_outbox(task.app)
    return task


@pytest.mark.parametrize("make", [by_task_cls, by_base, by_class, before_the_set_up])
def test_delay_on_commit_of_another_base_class_is_part_of_the_transaction(make):
    task = make()
    with transaction.atomic():
        task.delay_on_commit(7)
        task.apply_async_on_commit((8,))
        assert OutboxMessage.objects.count() == 2
    assert isinstance(task, TheirTask)
    assert sent(task.app) == []


def test_a_class_that_locks_at_the_call_takes_no_lock_for_a_rolled_back_delay_on_commit():
    locks = []

    class Locking(DjangoTask):
        def apply_async(self, *args, **options):
            locks.append(self.name)
            return super().apply_async(*args, **options)

    task = make_task(make_app(), base=Locking)
    with suppress(ValueError), transaction.atomic():
        task.delay_on_commit(7)
        raise ValueError
    assert locks == []


@pytest.mark.parametrize("is_eager", [True, False])
def test_delay_on_commit_calls_a_mocked_delay(is_eager):
    task = make_task(make_app(task_always_eager=is_eager))
    with mock.patch.object(task, "delay") as delay, transaction.atomic():
        task.delay_on_commit(7, urgent=True)
    delay.assert_called_once_with(7, urgent=True)


def test_outbox_task_in_a_plain_app_waits_for_the_commit():
    task = make_task(make_app(Celery), base=OutboxTask)
    with transaction.atomic():
        task.delay_on_commit(7)
        assert sent(task.app) == []
    assert sent(task.app) == ["shop.mail"]


@pytest.mark.parametrize("base", [None, Task, TheirTask])
@pytest.mark.parametrize("how", ["retry", "replace"])
def test_a_retry_or_replacement_survives_the_rollback_that_it_causes(base, how):
    app = make_app()
    other = make_task(app)

    @app.task(name="shop.running", shared=False, bind=True, base=base)
    def running(self):
        with transaction.atomic():
            other.delay("rolled back")
            raise self.retry() if how == "retry" else self.replace(chord([other.s()], other.s()))

    trace_task(running, "7", (), {}, request={"id": "7", "delivery_info": {}}, app=app)
    assert sent(app) == ["shop.running" if how == "retry" else "shop.mail"]


def test_a_consumer_task_works_in_an_app_that_uses_the_outbox():
    task = make_task(make_app(), base=ConsumerTask, bind=True)
    results = [task.apply([{"number": 7}], task_id=task_id).get() for task_id in [uuid4().hex] * 2]
    assert results == ["handled", "duplicate"]


def test_beat_may_call_outside_a_transaction(outbox_settings, monkeypatch):
    outbox_settings(CELERY={"OUTSIDE_TRANSACTION": "error"})
    monkeypatch.setattr(state, "_is_worker_or_beat", False)
    task = make_task(make_app())
    signals.beat_init.send(sender=None)
    task.delay()
    assert (sent(task.app), OutboxMessage.objects.count()) == ([], 1)


@pytest.fixture
def bypassed(monkeypatch):
    """Returns the counter's values by task and reason."""
    monkeypatch.setattr(bypass, "_names", set())
    monkeypatch.setattr(once, "_logged", set())
    registry = CollectorRegistry()
    prometheus.install(registry, database=False)
    yield lambda: {
        (sample.labels["task"], sample.labels["reason"]): sample.value
        for metric in registry.collect()
        for sample in metric.samples
        if sample.name == "django_outbox_tasks_bypassed_total"
    }
    prometheus.uninstall(registry)


def test_bypassing_calls_are_counted_and_the_first_of_each_task_is_logged(
    bypassed, caplog, outbox_settings
):
    outbox_settings(CELERY={"EXCLUDE": ["shop.report"], "OUTSIDE_TRANSACTION": "send"})
    app = make_app()
    mail, report = make_task(app), make_task(app, "shop.report")
    with caplog.at_level(logging.INFO, "django_outbox"), transaction.atomic():
        mail.delay("stored")
        report.delay_on_commit("Lovelace")
        for _ in range(3):
            transaction.on_commit(lambda: mail.delay("Lovelace"))
    assert bypassed() == {("shop.mail", "outside_transaction"): 3, ("shop.report", "excluded"): 1}
    logged = [each for each in caplog.records if getattr(each, "event", "") == "task_bypassed"]
    assert [(each.task, each.levelname) for each in logged] == [
        ("shop.report", "INFO"),
        ("shop.mail", "INFO"),
    ]
    assert "Lovelace" not in caplog.text


def test_the_number_of_task_labels_is_bounded(bypassed, monkeypatch, outbox_settings):
    outbox_settings(CELERY={"EXCLUDE": ["#"]})
    monkeypatch.setattr(bypass, "_MAX_NAMES", 2)
    app = make_app()
    for name in "abcda":
        app.send_task(name)
    assert {task: count for (task, _), count in bypassed().items()} == {"a": 2, "b": 1, "other": 2}


MIGRATION = """
from celery import current_app
from django.db import migrations

class Migration(migrations.Migration):
    atomic = {atomic}
    dependencies = {dependencies}
    operations = [migrations.RunPython(lambda *_: current_app.send_task("{name}"))]
"""

MIGRATE = """
import sys
import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django_outbox.contrib.celery import OutboxCelery

app = OutboxCelery("shop", broker="memory://")
settings.configure(
    INSTALLED_APPS=["django_outbox", "billing"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    OUTBOX={"CELERY": {"OUTSIDE_TRANSACTION": sys.argv[1]}},
)
django.setup()
call_command("migrate", "billing", "0002", verbosity=0)
call_command("migrate", verbosity=0)
from django_outbox.models import OutboxMessage

get = app.connection_for_read().default_channel.basic_get
print(*(each.headers["task"] for each in iter(lambda: get("celery"), None)))
print(*OutboxMessage.objects.values_list("topic", flat=True))
with django.db.transaction.atomic(), CaptureQueriesContext(connection) as queries:
    app.send_task("afterwards")
print(len(queries))
"""


@pytest.mark.parametrize(("outside", "atomic"), [("enqueue", True), ("error", False)])
def test_a_data_migration_can_call_tasks_whatever_the_state_of_the_table(tmp_path, outside, atomic):
    folder = tmp_path / "billing" / "migrations"
    folder.mkdir(parents=True)
    (folder / "__init__.py").touch()
    steps = {
        "0001_no_table": [],
        "0002_old_table": [("billing", "0001_no_table"), ("django_outbox", "0001_initial")],
        "0003_complete": [("billing", "0002_old_table"), ("django_outbox", "__latest__")],
    }
    for name, dependencies in steps.items():
        is_atomic = atomic or name == "0003_complete"
        text = MIGRATION.format(name=name, dependencies=dependencies, atomic=is_atomic)
        (folder / f"{name}.py").write_text(text)
    environment = {name: value for name, value in os.environ.items() if "DJANGO" not in name}
    done = subprocess.run(
        [sys.executable, "-c", MIGRATE, outside],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
    )
    expected = ["0001_no_table 0002_old_table", "celery-task.0003_complete", "1"]
    assert done.stdout.splitlines() == expected, done.stderr
