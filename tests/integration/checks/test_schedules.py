"""The system check of recurring tasks and events."""

import pytest
from django.core import checks
from django.utils.module_loading import import_string

from django_outbox import Event
from django_outbox.schedules import schedule
from django_outbox.schedules.checks import check_schedules
from tests.integration.schedules import tasks
from tests.integration.schedules.conftest import no_schedules, tick
from tests.support.small_project import SETTINGS, small_project
from tests.support.tasks import IMMEDIATE, PACKAGE
from tests.support.tenants import OWN_TABLES, active

__all__ = ["no_schedules"]


@pytest.fixture(autouse=True)
def backend(settings):
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}


EVENT = {"event": Event("clock.ticked", {})}
TASK = {"task": tasks.report, "every": 60}


def ids():
    return [each.id for each in check_schedules()]


def errors():
    return [each for each in check_schedules() if each.level >= checks.ERROR]


@pytest.mark.parametrize(
    ("options", "word"),
    [
        ({**EVENT, "cron": "61 * * * *"}, "minute"),
        ({**EVENT, "cron": "* * * * * *"}, "five"),
        ({**EVENT, "cron": "@reboot"}, "@daily"),
        ({**EVENT, "cron": "0 0 30 2 *"}, "day-of-month"),
        ({**EVENT, "cron": "0 0 */31 2 MON#5"}, "no date"),
        ({**EVENT, "cron": "0 0 * * *", "timezone": "Europe/Nowhere"}, "Nowhere"),
        ({**EVENT, "cron": "0 0 * * *", "timezone": "Europe"}, "Europe"),
        ({**EVENT, "cron": "0 0 * * *", "every": 60}, "either"),
        ({**EVENT, "every": 60, "timezone": "UTC"}, "timezone"),
        *(({**EVENT, "every": each}, "every") for each in (0, 1.5, "5m", True, float("nan"))),
        ({**EVENT, "every": 60, "args": [1]}, "args"),
        ({"every": 60}, "either"),
        ({"every": 60, "event": "clock.ticked"}, "Event"),
        ({"every": 60, "event": object()}, "event_type"),
        ({"every": 60, "event": lambda: None}, "one argument"),
        ({"every": 60, "event": tasks.report}, "task"),
        ({"every": 60, "event": Event("no topic", {})}, "topic"),
        ({"every": 60, "event": Event("unrouted.topic", {})}, "ROUTES"),
        ({"every": 60, "event": Event("clock.ticked", {}, sequence=1)}, "sequence"),
        ({"every": 60, "task": print}, "@task"),
        (TASK, "kind"),
        ({**TASK, "args": "sales"}, "list"),
        ({**TASK, "args": [{"jane@example.com"}]}, "JSON"),
    ],
)
def test_a_mistake_is_a_failed_check(outbox_settings, options, word):
    outbox_settings(ROUTES=[("clock.#", {}), ("tasks.#", {})])
    schedule("tick", **options)
    [error] = errors()
    assert error.id == "django_outbox.E170"
    assert word in error.hint
    assert "jane" not in error.hint


@pytest.mark.parametrize(
    ("cron", "is_ambiguous"),
    [("0 9 1-7 * tue", True), ("0 9 * * tue#1", False), ("0 9 1 * *", False), ("@weekly", False)],
)
def test_an_expression_that_means_something_else_in_celery_gets_a_warning(cron, is_ambiguous):
    schedule("tick", **EVENT, cron=cron)
    assert errors() == []
    assert ("django_outbox.W174" in ids()) is is_ambiguous


def test_names_must_be_valid_and_unique():
    for name in ("tick", "tick", "a/b", tasks.report):
        schedule(name, **EVENT, every=60)
    assert len(errors()) == 3


def test_a_task_needs_the_outbox_as_its_backend(settings):
    tick(task=tasks.report, args=["sales"])
    assert ids() == ["django_outbox.W172"]
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    assert ids() == ["django_outbox.W171", "django_outbox.W172"]
    settings.TASKS = {"default": {"BACKEND": f"{__name__}.OtherBackend"}}
    assert "OutboxBackend" in errors()[0].hint


class OnlyInTenants:
    def allow_migrate(self, db, app_label, **hints):
        return active.get() is not None


def test_a_schedule_without_a_tenant_needs_an_outbox_outside_the_tenants(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    schedule("each", **EVENT, every=60)
    schedule("once", **EVENT, every=60, per_tenant=False)
    assert "django_outbox.E173" not in ids()
    settings.DATABASE_ROUTERS = [OnlyInTenants()]
    [warning] = [each for each in check_schedules() if each.id == "django_outbox.E173"]
    assert "'once'" in warning.msg


class OtherBackend(import_string(f"{PACKAGE}.backends.base.BaseTaskBackend")):
    def enqueue(self, task, args, kwargs):
        raise NotImplementedError


@pytest.mark.thorough
def test_schedules_beside_the_settings_are_reported_unless_their_package_is_an_app(tmp_path):
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.env["DJANGO_SETTINGS_MODULE"] = "config.settings"
        project.write("config/settings.py", SETTINGS)
        project.write("config/outbox_schedules.py", "")
        ids = "from django.core.checks import run_checks; print([it.id for it in run_checks()])"
        assert "django_outbox.E175" in project.run(ids)
        project.env["APPS"] += ",config"
        assert "django_outbox.E175" not in project.run(ids)


@pytest.mark.thorough
def test_so_are_event_types_but_no_other_module_of_that_name(tmp_path):
    declaration = (
        "from django_outbox.event_types import event_type\n"
        "@event_type('order.placed')\n"
        "class OrderPlaced:\n"
        "    schema = {}\n"
    )
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.env["DJANGO_SETTINGS_MODULE"] = "config.settings"
        project.write("config/settings.py", SETTINGS)
        project.write("config/events/concerts.json", "[]")
        ids = "from django.core.checks import run_checks; print([it.id for it in run_checks()])"
        assert "django_outbox.E057" not in project.run(ids)
        project.write("config/events/orders.py", declaration)
        assert "django_outbox.E057" in project.run(ids)
