"""With a keyring, the argument of a consumer task's ``delay()`` is stored encrypted."""

import json

import pytest

from django_outbox.contrib.celery import ConsumerTask
from django_outbox.exceptions import RejectMessage
from django_outbox.models import OutboxMessage, StoredDeadLetter
from django_outbox.operations.personal_data.reencryption import PayloadSource
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database
from tests.support.deliveries import states
from tests.support.stored_calls import run
from tests.support.stories import page_of
from tests.support.storing_worker import worker

__all__ = ["shop", "worker"]

pytestmark = pytest.mark.slow

NAME = "Zyxwvut"
NEW_KEY = "new:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="


class UnreachableKeys:
    def load(self, name):
        raise TimeoutError


@pytest.fixture
def handled():
    return []


@pytest.fixture
def ledger(shop, handled):
    return shop.task(topics=())(lambda message: handled.append(message.payload))


def is_readable():
    return NAME in json.dumps(list(OutboxMessage.objects.values()), default=str)


def key_counts():
    return PayloadSource().census(OutboxMessage.objects.db).kids


@on_every_database
def test_only_the_handler_gets_the_argument(shop, worker, ledger, handled):
    arguments = [{"name": NAME}, NAME, [NAME, 1.5], None, {"$argument": {"$jwe": NAME}}]
    for each in arguments:
        ledger.delay(each)
    worker.read()
    assert not is_readable()
    shop.work()
    assert handled == arguments


def test_so_does_a_consumer_that_leaves_personal_fields_encrypted(shop, worker, handled):
    shop.task(topics=(), open=False)(lambda message: handled.append(message.payload)).delay(NAME)
    worker.read()
    shop.work()
    assert handled == [NAME]


@pytest.fixture
def hooked(shop):
    """A task whose class notes the payload wherever it is given the message."""

    class Hooked(ConsumerTask):
        def before_start(self, task_id, args, kwargs):
            self.seen.append(args[0].payload["name"])

        def __call__(self, message):
            self.seen.append(message.payload["name"])
            return super().__call__(message)

        def on_success(self, outcome, task_id, args, kwargs):
            self.seen.append(args[0].payload["name"])

    @shop.task(topics=(), base=Hooked, bind=True, seen=[])
    def ledger(self, message):
        self.seen.append(self.request.args[0].payload["name"])

    return ledger


def test_the_class_of_the_task_gets_it_too(shop, worker, hooked):
    hooked.delay({"name": NAME})
    worker.read()
    shop.work()
    assert hooked.seen == [NAME] * 4


def test_the_class_costs_no_attempt_while_the_keys_are_down(shop, worker, hooked, settings):
    hooked.delay({"name": NAME})
    worker.read()
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {"default": {"BACKEND": f"{__name__}.UnreachableKeys"}}
    }
    shop.work()
    assert states() == [("pending", 0)]


def test_the_admin_reveals_it(worker, ledger, admin_client):
    ledger.delay({"name": NAME})
    worker.read()
    row = OutboxMessage.objects.get()
    assert NAME not in page_of(row, admin_client)
    assert NAME in page_of(row, admin_client, revealed=True)


def test_a_dead_letter_is_requeued_after_a_rotation(shop, worker, handled, settings):
    @shop.task(topics=())
    def ledger(message):
        handled.append(message.payload)
        if len(handled) == 1:
            raise RejectMessage

    ledger.delay(NAME)
    worker.read()
    shop.work()
    assert key_counts() == {"2026a": 1}
    old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"].replace("primary", "retired")
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": f"{NEW_KEY},{old}"}}
    run("outbox_reencrypt")
    assert key_counts() == {"new": 1}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": NEW_KEY}}
    run("outbox_requeue", "--all")
    shop.tick()
    assert handled == [NAME, NAME]


@on_every_database
def test_a_call_from_before_the_keyring_is_converted(shop, worker, ledger, handled, settings):
    keys, settings.OUTBOX_ENCRYPTION = settings.OUTBOX_ENCRYPTION, {}
    task_id = ledger.delay(NAME).id
    worker.read()
    settings.OUTBOX_ENCRYPTION = keys
    ledger.apply_async([NAME], task_id=task_id)
    worker.read()
    assert is_readable()
    run("outbox_reencrypt")
    assert not is_readable()
    assert key_counts() == {"2026a": 1}
    shop.work()
    assert handled == [NAME]
    assert not StoredDeadLetter.objects.exists()


def test_a_duplicate_is_told_from_another_call_with_its_id(shop, worker, ledger, handled):
    for argument in (NAME, NAME, "another"):
        ledger.apply_async([argument], task_id="one")
        worker.read()
    shop.work()
    assert handled == [NAME]
    assert StoredDeadLetter.objects.count() == 1


def test_the_call_stays_in_the_broker_while_the_keys_are_down(worker, ledger, settings):
    ledger.delay(NAME)
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {"default": {"BACKEND": f"{__name__}.UnreachableKeys"}}
    }
    [message] = worker.read()
    assert not message.acknowledged
    assert states() == []
    assert not OutboxMessage.objects.exists()
