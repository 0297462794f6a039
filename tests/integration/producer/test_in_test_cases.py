"""The transaction of a ``TestCase`` does not hide that production would have none."""

import unittest

import pytest
from celery import Celery
from django.contrib.auth.models import User
from django.core.management import BaseCommand, call_command
from django.db import connection, transaction
from django.db.models.signals import post_delete, post_save, pre_save
from django.http import HttpResponse
from django.test import TestCase, override_settings
from django.urls import path
from model_bakery import baker

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.consumers import Consumer, process_once
from django_outbox.consumers.registry import Mode
from django_outbox.exceptions import NotInTransaction
from django_outbox.models import OutboxMessage
from django_outbox.testing import make_message
from tests.integration.schedules.tasks import report
from tests.testapp.models import Invoice

pytestmark = pytest.mark.usefixtures("database")


def announce(**_):
    enqueue("invoice.changed", {})


def view(request):
    announce()
    return HttpResponse()


urlpatterns = [path("bare", view), path("atomic", transaction.atomic(view))]


@pytest.fixture
def connect():
    connected = []

    def connect(signal, receiver=announce, sender=Invoice):
        signal.connect(receiver, sender)
        connected.append((signal, receiver, sender))

    yield connect
    for signal, receiver, sender in connected:
        signal.disconnect(receiver, sender)


def run(body, set_up=lambda case: None):
    """Run ``body`` as the test of a ``TestCase``, and return its number of events or its error."""
    outcome = []

    @override_settings(ROOT_URLCONF=__name__)
    class Case(TestCase):
        def setUp(self):
            set_up(self)

        def test(self):
            try:
                body(self)
            except NotInTransaction as error:
                outcome.append(type(error))
            else:
                outcome.append(OutboxMessage.objects.count())

    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(Case).run(result)
    assert result.errors == []
    return outcome[0]


def save(case):
    Invoice.objects.create()


@pytest.mark.parametrize("signal", [pre_save, post_save])
@pytest.mark.parametrize("receiver", [announce, lambda **_: enqueue_many([Event("a.b", {})])])
def test_a_receiver_fails_unless_the_save_has_a_transaction(connect, signal, receiver):
    connect(signal, receiver)
    assert run(save) is NotInTransaction
    assert run(transaction.atomic(save)) == 1


def test_an_overridden_save_fails_without_a_transaction(monkeypatch):
    def save(self, **options):
        announce()

    monkeypatch.setattr(Invoice, "save", save)
    assert run(lambda case: Invoice().save()) is NotInTransaction


def test_a_view_fails_unless_it_has_a_transaction():
    assert run(lambda case: case.client.get("/bare")) is NotInTransaction
    assert run(lambda case: case.client.get("/atomic")) == 1


def test_a_test_may_enqueue_by_itself():
    assert run(lambda case: announce()) == 1


def test_a_receiver_works_for_the_set_up_of_a_test(connect):
    connect(post_save)
    assert run(lambda case: None, set_up=save) == 1


def test_a_receiver_works_when_a_test_logs_a_user_in(connect):
    user = User.objects.create()
    connect(post_save, sender=User)
    assert run(lambda case: case.client.force_login(user)) == 1


def test_a_receiver_works_in_the_transactions_that_django_opens(connect):
    connect(post_save)
    connect(post_delete)
    assert run(lambda case: Invoice.objects.get_or_create()[0].delete()) == 2


def test_a_receiver_may_enqueue_a_task_which_needs_no_transaction(connect, settings):
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    connect(post_save, lambda **_: report.enqueue("sales"))
    assert run(save) == 1


class Import(BaseCommand):
    def handle(self, **options):
        Invoice.objects.create()


def task(**options):
    return Celery(set_as_current=False).task(save, shared=False, **options)


def test_with_atomic_requests_only_commands_and_tasks_lack_a_transaction(connect, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    connect(post_save)
    assert run(save) == 1
    assert run(lambda case: call_command(Import())) is NotInTransaction
    assert run(task()) is NotInTransaction


def test_a_test_may_call_the_bare_function_of_a_handler_or_an_atomic_task(connect):
    def handler(message):
        Invoice.objects.create()

    connect(post_save)
    assert run(lambda case: handler(make_message("a.b", {}))) == 1
    assert run(task(atomic=True)) == 1


def test_a_receiver_works_for_a_factory(connect):
    connect(post_save)
    assert run(lambda case: baker.make(Invoice)) == 1


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_a_receiver_fails_in_a_seen_consumer_and_after_a_commit(
    connect, monkeypatch, atomic_requests
):
    def handle(mode):
        consumer = Consumer(name="ledger", handler=lambda message: save(None), mode=mode)
        return lambda case: process_once(consumer, make_message("a.b", {}))

    def save_after_commit(case):
        with case.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(Invoice.objects.create)

    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)
    connect(post_save)
    assert run(handle(Mode.TRANSACTIONAL)) == 1
    assert run(handle(Mode.SEEN)) is NotInTransaction
    assert run(save_after_commit) is NotInTransaction
