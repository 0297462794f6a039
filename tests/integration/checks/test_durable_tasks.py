"""The system checks for durable tasks and for stored arguments."""

import asyncio

import pytest
from celery import Task
from django.core.checks import run_checks
from kombu import Queue

from django_outbox.conf import settings_problems
from django_outbox.contrib.celery import send_through_outbox
from django_outbox.models import ProcessedMessage
from tests.support.celery_apps import no_app_stays
from tests.support.celery_shop import shop
from tests.support.durable_shop import book, durable

__all__ = ["durable", "no_app_stays", "shop"]

pytestmark = pytest.mark.slow


def reported(code=""):
    """Return the messages of the check with this id, or of all the package's ordinary checks."""
    found = run_checks(tags=["django_outbox"], include_deployment_checks=bool(code))
    return [f"{each.id} {each.msg}" for each in found if code in ("", each.id)]


def test_a_project_that_follows_the_guide_gets_no_message(durable):
    durable.task("shop.book", atomic=True, max_rate="5/s", outage_on=[ConnectionError])(book)
    assert reported() == reported("django_outbox.W310") == []


def test_the_setting_needs_the_app(settings):
    settings.OUTBOX = {"CELERY": {"DURABLE": ["#"]}}
    [(problem, _)] = settings_problems()
    assert "needs OUTBOX['CELERY']['APP']" in problem


def test_the_inbox_must_be_beside_the_outbox(durable, settings):
    class Router:
        def db_for_write(self, model, **hints):
            return "sqlite" if model is ProcessedMessage else None

    settings.DATABASE_ROUTERS = [Router()]
    assert "'sqlite'" in reported("django_outbox.E305")[0]


@pytest.mark.parametrize("option", [{"max_rate": "fast"}, {"atomic": "yes"}, {"outage_on": 5}])
def test_an_invalid_option_is_an_error(durable, option):
    durable.task("shop.book", **option)(book)
    [message] = reported("django_outbox.E306")
    assert "'shop.book'" in message
    assert next(iter(option)) in message


@pytest.mark.parametrize("keys", [{}, {"DURABLE": ["#"], "EXCLUDE": ["shop.*"]}])
def test_options_of_a_task_that_is_not_durable_are_reported(durable, keys):
    durable.configure(**keys)
    durable.task("shop.book", atomic=True, max_concurrency=1)(book)
    durable.shop.task("shop.consumer", max_concurrency=1)(lambda message: None)
    [message] = reported("django_outbox.E307")
    assert "'shop.book' has atomic and max_concurrency" in message


def test_eager_mode_and_a_tasks_own_attributes_are_not_refused(durable):
    durable.configure(DURABLE=["shop.retry"])
    durable.task("shop.retry", bind=True, max_attempts=3)(lambda self: self.max_attempts)
    durable.task("shop.own", bind=True, max_rate=5)(lambda self: self.max_rate)
    assert reported() == reported("django_outbox.E307") == []
    durable.task("shop.book", atomic=True)(book)
    durable.app.conf.task_always_eager = True
    assert reported("django_outbox.E307") == []


def test_the_settings_of_tests_may_leave_durable_out(durable):
    durable.configure()
    durable.task("shop.book", atomic=True)(book)
    assert reported() == []


@pytest.mark.parametrize("pattern", ["shop.*", "shop.task.#", "shop.tasks.bok"])
def test_a_pattern_that_misses_the_task_that_it_means_is_an_error(durable, pattern):
    durable.configure(DURABLE=[pattern])
    durable.task("shop.tasks.book")(book)
    [message] = reported("django_outbox.E308")
    assert "'shop.tasks.book'" in message


@pytest.mark.parametrize("pattern", ["shop.*", "reports.#"])
def test_another_pattern_that_matches_no_task_is_only_a_warning(durable, pattern):
    durable.configure(DURABLE=[pattern, "shop.#"])
    durable.task("shop.tasks.book")(book)
    [message] = reported()
    assert "django_outbox.W308" in message
    assert repr(pattern) in message


def test_outbox_celery_is_reported_if_a_queue_waits_for_another(durable, no_app_stays):
    durable.app.conf.task_routes = {"shop.order": {"queue": "checkout"}}
    send_through_outbox(durable.app)
    durable.task("reports.export")(book)
    durable.task("shop.order")(book)
    assert reported("django_outbox.W309") == []
    durable.configure()
    assert "'checkout'" in reported("django_outbox.W309")[0]


def test_arguments_in_plaintext_are_reported(durable, settings, no_app_stays):
    send_through_outbox(durable.app)
    assert reported("django_outbox.W310") == []
    durable.configure(DURABLE=["#"], SEAL=False)
    assert ["OutboxCelery" in each for each in reported("django_outbox.W310")] == [True]
    durable.configure(DURABLE=["#"], SEAL=True)
    assert reported("django_outbox.W310") == []
    durable.configure(DURABLE=["#"])
    settings.OUTBOX_ENCRYPTION = {}
    assert "durable tasks" in reported("django_outbox.W310")[0]


@pytest.mark.parametrize("key", ["DURABLE", "EXCLUDE"])
def test_a_pattern_that_celery_would_read_differently_is_reported(durable, key):
    durable.task("shop.book")(book)
    durable.configure(**{key: ["shop.*"]})
    assert reported("django_outbox.W320") == []
    durable.task("shop.tasks.alert")(book)
    [message] = reported("django_outbox.W320")
    assert f"['{key}'] does not match the task 'shop.tasks.alert'" in message
    durable.configure(**{key: ["shop.*", "shop.tasks.*"]})
    assert reported("django_outbox.W320") == []


@pytest.mark.parametrize(
    ("pattern", "errors"),
    [("shop.*", 1), ("shop.tasks.audti_log", 1), ("shop.#", 0), ("billing.tasks.charge", 0)],
)
def test_an_exclusion_that_misses_its_task_is_an_error(durable, pattern, errors):
    durable.task("shop.tasks.audit_log")(book)
    durable.configure(DURABLE=["#"], EXCLUDE=[pattern])
    assert len(reported("django_outbox.E311")) == errors


@pytest.mark.parametrize(
    "options", [{}, {"atomic": True}, {"autoretry_for": [OSError]}, {"pydantic": True}], ids=str
)
def test_an_async_task_is_reported_unless_its_class_may_await_it(durable, options):
    class Awaiting(Task):
        def __call__(self):
            return asyncio.run(self.run())

    async def fetch():
        pass

    durable.task("shop.forgotten", **options)(fetch)
    durable.task("shop.awaited", base=Awaiting, **options)(fetch)
    [message] = reported("django_outbox.E321")
    assert "'shop.forgotten'" in message


def test_the_options_of_a_consumer_task_are_reported(durable):
    durable.task("shop.book", max_attempts=3, retry_on=[OSError], on_give_up=book)(book)
    durable.shop.task("shop.consumer", max_attempts=3)(lambda message: None)
    assert len(reported("django_outbox.E322")) == 3


@pytest.mark.parametrize(
    "limit", [{"message_ttl": 0}, {"max_length": 1}, {"queue_arguments": {"x-message-ttl": 5}}]
)
def test_a_queue_that_drops_messages_is_reported_unless_it_is_for_other_tasks(durable, limit):
    limited = [Queue(name, **limit) for name in ("durable", "excluded", "unrouted")]
    durable.app.conf.task_queues = [Queue(durable.shop.queue, max_priority=5), *limited]
    durable.configure(DURABLE=["#"], EXCLUDE=["shop.excluded"])
    for name in ("durable", "excluded"):
        durable.task(f"shop.{name}", queue=name)(book)
    assert [it.split("'")[1] for it in reported("django_outbox.W324")] == ["durable", "unrouted"]
    durable.configure(DURABLE=[])
    assert reported("django_outbox.W324") == []
