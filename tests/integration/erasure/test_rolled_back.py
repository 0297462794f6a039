"""A handler that erases a person and then saves their data leaves a dead letter, on every way in."""

from contextlib import suppress
from uuid import uuid4

import pytest
from celery import Celery
from django.core.management import CommandError
from django.db import transaction

from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.policy import Ack, GiveUp
from django_outbox.consumers.registry import consumer_named
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks import non_atomic
from django_outbox.django_tasks.running import register_consumer
from django_outbox.encryption import SubjectErased, begin_anew, erase, is_erased
from django_outbox.exceptions import RejectMessage
from django_outbox.models import ProcessedMessage
from tests.integration.erasure.conftest import nurse, patient, subject
from tests.integration.erasure.models import Patient
from tests.support import deliveries
from tests.support.databases import on_every_database
from tests.support.messages import received
from tests.support.tasks import task

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]


def erase_and_save(_message=None):
    ada = Patient.objects.earliest("pk")
    erase(subject(ada))
    ada.save()


def erase_and_copy(_message):
    erase(subject(Patient.objects.get()))
    Patient.objects.update(ward=Patient.objects.get().name)


def erase_in_another_consumer(message):
    ada = Patient.objects.get()
    process_once("inner", message, lambda _: erase(subject(ada)))
    ada.save()


def delivered(handler, **options):
    consumer("#", name="close", **options)(handler)
    return deliver(consumer_named("close"), received())


@on_every_database
@pytest.mark.parametrize("handler", [erase_and_save, erase_and_copy, erase_in_another_consumer])
def test_an_erasure_that_is_rolled_back_fails_the_attempt(handler):
    ada = patient()
    disposition = delivered(handler)
    assert isinstance(disposition, GiveUp)
    assert disposition.cause == "erased"
    assert not is_erased(subject(ada))
    assert not ProcessedMessage.objects.exists()


def test_it_fails_too_if_the_error_is_about_somebody_else():
    ada, bob = patient(), patient("Bob")
    erase(subject(bob))
    assert isinstance(delivered(lambda _: (erase(subject(ada)), bob.save())), GiveUp)


def test_without_a_transaction_the_erasure_stays_and_the_message_is_dead():
    ada = patient()
    assert isinstance(delivered(erase_and_save, mode="seen"), GiveUp)
    assert is_erased(subject(ada))


def test_the_handlers_own_transaction_counts_too():
    patient()
    assert isinstance(delivered(transaction.atomic(erase_and_save), mode="seen"), GiveUp)


def test_in_a_batch_only_that_message_fails():
    patient()
    messages = [received() for _ in range(3)]

    @consumer("#", name="close", batch=10)
    def close(batch):
        if messages[1].id in {each.id for each in batch}:
            erase_and_save()

    dispositions = deliver_batch(consumer_named("close"), messages)
    assert [type(each) for each in dispositions] == [Ack, GiveUp, Ack]


@task
def close_account():
    erase_and_save()


@task
@non_atomic
def close_account_in_own_transaction():
    with transaction.atomic():
        erase_and_save()


@pytest.mark.parametrize("close", [close_account, close_account_in_own_transaction])
def test_a_django_task_is_dead(close, settings, outbox_settings):
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    outbox_settings(**deliveries.SETTINGS, CONSUMERS={"BACKOFF_BASE": 10**6, "BACKOFF_CAP": 10**6})
    register_consumer()
    store_consumers()
    patient()
    result = close.enqueue()
    with suppress(CommandError):
        deliveries.consume("--skip-checks")
    result.refresh()
    assert deliveries.states("django-tasks") == [("dead", 1)]
    assert (result.status, result.errors[0].exception_class) == ("FAILED", SubjectErased)


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}])
def test_a_celery_task_fails(options):
    patient()
    app = Celery("project", broker="memory://", set_as_current=False)

    @app.task(base=ConsumerTask, name="close", shared=False, max_retries=1, **options)
    def close(message):
        erase_and_save()

    assert isinstance(close.apply(({},)).result, SubjectErased)
    assert not ProcessedMessage.objects.exists()


@pytest.mark.parametrize("action", [erase, begin_anew])
def test_without_tenants_a_handler_refuses_the_number_of_a_tenants_person(action):
    bea = nurse()
    of_tenant = received(headers={"outbox-tenant": "north"})
    with pytest.raises(RejectMessage, match="other tenants"):
        process_once("follow", of_tenant, lambda _: action(subject(bea)))
    assert not is_erased(subject(bea))

    ada = patient()
    process_once("follow", of_tenant, lambda _: erase(subject(ada)))
    process_once("follow", received(id=uuid4()), lambda _: erase(subject(bea)))
    assert is_erased(subject(ada))
    assert is_erased(subject(bea))
