"""``outbox.drain`` and Celery's consumer tasks."""

from __future__ import annotations

import pytest
from celery import Celery
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import OutboxMessage, Status
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.celery_shop import PATH, shop
from tests.testapp.models import LedgerEntry

__all__ = ["shop"]

pytestmark = pytest.mark.slow


app = Celery("project", broker="amqp://127.0.0.1:1", set_as_current=False, fixups=[])
CELERY = {
    "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
    "APP": f"{__name__}:app",
    "TASKS": {"invoice.*": "book", "receipt.*": "book", "order.*": "misspelt", "bill.*": "book"},
}
requests = []


@app.task(
    base=ConsumerTask,
    bind=True,
    shared=False,
    name="book",
    topics=["invoice.*", "receipt.*"],
    max_attempts=2,
)
def book(self, message):
    requests.append((self.request.id, self.request.retries))
    LedgerEntry.objects.create(account="task", reference=message.topic)
    if message.topic == "invoice.paid":
        enqueue("receipt.printed", {})
    if message.topic == "invoice.lost":
        raise self.retry(exc=LookupError())


@pytest.fixture(autouse=True)
def _project(database, outbox_settings):
    outbox_settings(PUBLISHERS={"default": CELERY})
    requests.clear()
    with isolated_registry():
        yield


def send(topic):
    with transaction.atomic():
        enqueue(topic, {})


def booked():
    return sorted(LedgerEntry.objects.values_list("account", "reference"))


@pytest.mark.parametrize("fault", ["allow_failures", "twice", "failing_first", "out_of_order"])
def test_a_task_and_the_events_that_it_enqueues_take_effect_once(fault):
    send("invoice.paid")
    assert len(Outbox().drain(celery_tasks=True, **{fault: True})) == 2
    assert booked() == [("task", "invoice.paid"), ("task", "receipt.printed")]


@pytest.mark.parametrize(("option", "warns"), [(None, True), (False, False)])
def test_tasks_are_skipped_by_default_with_a_warning(caplog, option, warns):
    send("invoice.issued")
    [message] = Outbox().drain(celery_tasks=option)
    assert not booked()
    assert ("tasks_not_drained" in [vars(each).get("event") for each in caplog.records]) is warns
    assert book(message) == "handled"


@pytest.mark.parametrize("option", [None, True])
def test_a_task_that_is_also_a_consumer_is_tried_once_without_a_warning(
    shop, settings, caplog, option
):
    publisher = {**CELERY, "APP": PATH, "TASKS": {"order.*": "ledger"}}
    settings.OUTBOX = {**shop.outbox, "PUBLISHERS": {"default": publisher}}

    @shop.task()
    def ledger(message):
        requests.append(message.topic)
        assert message.topic == "order.paid"

    send("order.paid")
    send("order.lost")
    Outbox().drain(celery_tasks=option, allow_failures=True)
    assert requests == ["order.paid", "order.lost"]
    assert "has not run" not in caplog.text


def test_a_retry_fails_the_test_and_the_task_has_its_own_number_of_attempts():
    send("invoice.lost")
    with pytest.raises(AssertionError, match="'book'") as failure:
        Outbox().drain(celery_tasks=True)
    assert isinstance(failure.value.__cause__, LookupError)
    Outbox().make_due()
    Outbox().drain(celery_tasks=True, allow_failures=True)
    row = OutboxMessage.objects.get()
    assert row.status == Status.DEAD
    assert requests == [(str(row.message_id), 0), (str(row.message_id), 1)]
    assert not booked()


@pytest.mark.parametrize(
    ("topic", "named"), [("order.placed", "misspelt"), ("a.b", "TASKS"), ("bill.sent", "topic")]
)
def test_an_event_that_no_task_would_handle_fails_the_test(topic, named):
    send(topic)
    with pytest.raises(AssertionError, match=named):
        Outbox().drain(celery_tasks=True)


def test_tasks_can_be_named_if_the_settings_have_no_celery_publisher(outbox_settings, monkeypatch):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
    )
    monkeypatch.setattr("django_outbox.brokers.celery.task.current_app", app)
    send("invoice.issued")
    send("order.placed")
    with pytest.raises(ImproperlyConfiguredOutbox, match="CeleryPublisher"):
        Outbox().drain(celery_tasks=True)
    with pytest.raises(ValueError, match="publisher"):
        Outbox().drain(ScriptedPublisher(), celery_tasks=True)
    Outbox().drain(celery_tasks={"invoice.*": "book"})
    assert booked() == [("task", "invoice.issued")]


@pytest.mark.parametrize("of_invoices", [["celery"], ["default", "celery"]])
def test_tasks_run_beside_the_database_transport(outbox_settings, of_invoices):
    database = {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}
    outbox_settings(
        PUBLISHERS={"default": database, "celery": CELERY},
        ROUTES=[("invoice.*", {"publisher": of_invoices}), ("#", {})],
    )

    @consumer("order.placed", name="shipping")
    def ship(message):
        LedgerEntry.objects.create(account="consumer", reference=message.topic)

    send("invoice.issued")
    send("order.placed")
    Outbox().drain(celery_tasks=True)
    assert booked() == [("consumer", "order.placed"), ("task", "invoice.issued")]
