"""A handler's calls of ordinary Celery tasks commit or roll back with the handler."""

import asyncio
import ssl
from contextlib import suppress
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery, chain, chord, group
from celery.contrib.django.task import DjangoTask
from celery.exceptions import Retry
from django.db import transaction
from kombu.exceptions import EncodeError, OperationalError

from django_outbox import conf, using_outbox
from django_outbox.consumers import Consumer, consumer, process_once
from django_outbox.contrib.celery import OutboxCelery
from django_outbox.durable.calls import after_commit
from django_outbox.durable.calls.publisher import CallPublisher
from django_outbox.exceptions import CallNotCommitted, CallNotStored, RejectMessage
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.relay.creating import create_relay
from django_outbox.signals import message_enqueued
from django_outbox.testing import Outbox
from tests.support.celery_apps import no_app_stays
from tests.support.celery_shop import shop
from tests.support.databases import needs_postgresql, on_every_database, on_mongodb
from tests.support.deliveries import send, states
from tests.support.messages import received
from tests.support.ports import free_port
from tests.support.tables import empty_tables
from tests.support.tenants import HOOK, OWN_TABLES, active, tenant

__all__ = ["no_app_stays", "shop"]

pytestmark = pytest.mark.slow


@pytest.fixture
def mail(shop, monkeypatch):
    """An ordinary task, whose messages go to the queue that has its name."""
    monkeypatch.setattr(after_commit, "_outages", {})
    name = f"mail-{shop.queue}"
    shop.app.conf.update(task_routes={name: {"queue": name}}, result_backend="cache+memory://")
    return shop.task(name, DjangoTask, ())(lambda *args: None)


@pytest.fixture
def sent(shop, mail):
    """A function that takes the task's messages from the broker, and returns their arguments."""
    return lambda: [each.decode()[0] for each in shop.take(mail.name)]


def calls():
    return OutboxMessage.objects.filter(kind="celery_task").order_by("id")


def handle(function):
    return process_once("ledger", received(), lambda message: function())


def fail_and_handle(function):
    """Let one attempt fail after the function, and another succeed."""

    def fail():
        function()
        raise ConnectionError

    with pytest.raises(ConnectionError):
        handle(fail)
    handle(function)


def fail(*args):
    raise ConnectionError


WAYS = {
    "delay": lambda mail: mail.delay(7),
    "apply_async": lambda mail: mail.apply_async([7]),
    "delay_on_commit": lambda mail: mail.delay_on_commit(7),
    "apply_async_on_commit": lambda mail: mail.apply_async_on_commit([7]),
    "send_task": lambda mail: mail.app.send_task(mail.name, [7]),
    "signature": lambda mail: mail.s(7).delay(),
    "chain": lambda mail: chain(mail.s(7), mail.s()).delay(),
    "group": lambda mail: group([mail.s(7)]).delay(),
    "chord": lambda mail: chord([mail.s(7)], mail.s()).delay(),
    "countdown": lambda mail: mail.apply_async([7], countdown=600),
}


@pytest.mark.parametrize("way", WAYS)
def test_only_the_attempt_that_commits_sends_its_call(mail, sent, way):
    fail_and_handle(partial(WAYS[way], mail))
    assert sent() == [[7]]
    assert [call.status for call in calls()] == ["published"]


@on_every_database
def test_a_consumer_task_sends_its_calls_in_order_and_under_their_ids(shop, mail):
    ids = []

    @shop.task()
    def ledger(message):
        ids.append(mail.delay(1).id)
        with suppress(KeyError), transaction.atomic():
            mail.delay(2)
            mail.delay_on_commit(2)
            raise KeyError
        ids.append(mail.apply_async([3], countdown=600).id)
        assert shop.take(mail.name) == []

    send(1)
    shop.work()
    first, second = shop.take(mail.name)
    assert [first.headers["id"], second.headers["id"]] == ids
    assert second.headers["eta"] is not None
    assert states() == [("done", 1)]


def test_batch_handlers_and_on_give_up_store_their_calls(shop, mail, sent):
    def give_up(message, cause):
        mail.delay("given up")

    @consumer("order.*", name="batch", batch=10, on_give_up=give_up)
    def book_all(messages):
        mail.delay("rolled back")
        raise RejectMessage("no")

    send(1)
    shop.work()
    shop.tick()
    assert sent() == [["given up"]]


@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
def test_a_relay_sends_the_call_if_the_handlers_process_does_not(shop, mail, sent, way):
    def call():
        transaction.on_commit(fail)  # Django drops the later callbacks, as a crash would.
        WAYS[way](mail)

    handle(call)
    shop.tick()
    assert sent() == []
    calls().update(available_at=calls().get().created_at)
    shop.tick()
    assert sent() == [[7]]


def test_a_project_without_the_setting_app_stores_its_calls(
    shop, mail, sent, settings, monkeypatch
):
    monkeypatch.setattr(conf, "_loaded_app", shop.app)
    settings.OUTBOX = {}
    with monkeypatch.context() as patched:
        patched.setattr(after_commit._Calls, "_send", fail)
        fail_and_handle(partial(mail.delay, 1))
    assert Outbox().make_due() == 1
    create_relay().drain()
    assert sent() == [[1]]


def test_the_first_call_after_an_outage_also_sends_the_earlier_ones(mail, sent, monkeypatch):
    def refuse(self, messages):
        return [Receipt(each.id, Outcome.BROKER_DOWN, "refused") for each in messages]

    with monkeypatch.context() as patched:
        patched.setattr(CallPublisher, "publish", refuse)
        handle(partial(mail.delay_on_commit, 1))
    handle(partial(mail.delay_on_commit, 2))
    assert sorted(sent()) == [[1], [2]]


def test_delay_on_commit_reads_its_arguments_last_and_keeps_its_place(shop, mail, sent):
    seen = []

    def look():
        create_relay().drain()
        seen.append(sent())

    def call():
        numbers = [1]
        transaction.on_commit(look)
        mail.delay_on_commit(numbers)
        transaction.on_commit(look)
        numbers.append(2)

    handle(call)
    assert seen == [[], [[[1, 2]]]]


async def call_async(task):
    task.delay(7)


@pytest.mark.parametrize(
    "start",
    [
        lambda task: asyncio.run(call_async(task)),
        async_to_sync(call_async),
        lambda task: async_to_sync(sync_to_async(task.delay))(7),
        lambda task: asyncio.run(asyncio.to_thread(task.delay, 7)),
    ],
    ids=["asyncio.run", "async_to_sync", "sync_to_async", "to_thread"],
)
@pytest.mark.parametrize("app_class", [Celery, OutboxCelery])
@pytest.mark.usefixtures("no_app_stays")
def test_the_calls_of_async_code_roll_back_too(mail, start, app_class):
    task = mail
    if app_class is OutboxCelery:
        app = OutboxCelery(broker="memory://", set_as_current=False, fixups=[])
        task = app.task(name=mail.name, shared=False)(fail)
    fail_and_handle(partial(start, task))
    assert calls().count() == 1


def test_a_call_for_another_broker_waits_for_the_commit(shop, mail, sent):
    other = Celery(broker="memory://other/", set_as_current=False, fixups=[])

    def call():
        other.send_task(mail.name, [1], queue=mail.name)
        with other.connection_for_write() as connection:
            mail.apply_async([2], connection=connection)
        with other.producer_or_acquire() as producer:
            mail.apply_async([3], producer=producer)

    fail_and_handle(call)
    assert sent() == [[1], [2], [3]]
    assert not calls().exists()


def test_a_call_that_waits_in_memory_has_the_arguments_of_its_moment(mail, sent):
    other = Celery(broker="memory://other/", set_as_current=False, fixups=[])

    def call():
        batch = []
        for number in (1, 2):
            batch.append(number)
            other.send_task(mail.name, [batch], queue=mail.name)
            batch.clear()

    handle(call)
    assert sent() == [[[1]], [[2]]]
    with pytest.raises(EncodeError):
        handle(lambda: other.send_task(mail.name, [object()], queue=mail.name))


def test_an_attempt_fails_if_the_broker_of_a_call_that_waits_in_memory_is_down(mail):
    down = Celery(broker=f"redis://127.0.0.1:{free_port()}", set_as_current=False, fixups=[])
    with pytest.raises(OperationalError):
        handle(lambda: down.send_task(mail.name))
    with pytest.raises(OperationalError), down.connection_for_write() as connection:
        handle(lambda: mail.apply_async(connection=connection))
    assert not ProcessedMessage.objects.exists()


@pytest.mark.filterwarnings("ignore:.*PROTOCOL_TLS")
@pytest.mark.parametrize("login", ["certificate", "password"])
def test_a_call_reaches_rabbitmq_wherever_celery_can_connect(shop, mail, rabbitmq_node, login):
    certificate, key = rabbitmq_node.authority.issue("guest")
    # The broker's certificate is for "localhost", and Celery does not check that.
    tls = {"ca_certs": str(rabbitmq_node.authority.path), "cert_reqs": ssl.CERT_REQUIRED}
    address = f"127.0.0.1:{rabbitmq_node.tls_port}"
    shop.app.conf.update(broker_url=f"amqp://{address}", broker_use_ssl=tls)
    if login == "certificate":
        tls |= {"certfile": str(certificate), "keyfile": str(key)}
        shop.app.conf.update(broker_login_method="EXTERNAL", broker_password="unused")
    handle(partial(mail.delay, 7))
    assert [call.status for call in calls()] == ["published"]
    assert [each.headers["argsrepr"] for each in shop.take(mail.name)] == ["(7,)"]


def test_an_excluded_task_is_sent_by_every_attempt(shop, mail, sent, settings):
    settings.OUTBOX = {"CELERY": {**shop.outbox["CELERY"], "EXCLUDE": [mail.name]}}
    fail_and_handle(partial(mail.delay, 7))
    assert sent() == [[7], [7]]


def test_calls_outside_a_handlers_transaction_are_left_to_celery(shop, mail, sent):
    shop.task(mode="seen")(lambda message: mail.delay(1))
    handle(lambda: transaction.on_commit(lambda: mail.delay(0)))
    send(1)
    shop.work()
    with transaction.atomic():
        mail.delay(2)
        assert sent() == [[0], [1], [2]]
    assert not calls().exists()


def test_the_retry_of_a_task_that_calls_process_once_survives_the_rollback(shop, mail, sent):
    mail.push_request(id="7", args=[7], called_directly=False, delivery_info={})
    with pytest.raises(Retry):
        handle(mail.retry)
    mail.pop_request()
    assert sent() == [[7]]


def test_eager_tasks_run_as_in_celery(shop):
    ran = []
    task = shop.task("note", DjangoTask, ())(lambda number: ran.append(number))
    shop.app.conf.task_always_eager = True

    def call():
        task.delay_on_commit(3)
        transaction.on_commit(partial(ran.append, 4))
        task.delay(1)
        ran.append(2)

    handle(call)
    assert ran == [1, 2, 3, 4]
    assert not calls().exists()


def test_drain_sends_a_handlers_call_once(shop, mail, sent):
    shop.task()(lambda message: mail.delay(7))
    send(1)
    Outbox().drain(failing_first=True)
    assert sent() == [[7]]


def test_a_handlers_call_does_not_count_as_enqueued_in_a_test(shop, mail):
    handle(partial(mail.delay, 7))
    assert calls().exists()
    Outbox().assert_nothing_enqueued()


def test_waiting_for_the_call_is_refused_and_the_app_keeps_its_tasks_and_backend(shop, mail):
    task_class = type(shop.app.tasks[mail.name])
    with pytest.raises(CallNotCommitted):
        handle(lambda: mail.delay().get())
    assert "wait_for_pending" not in vars(shop.app.backend)
    assert type(shop.app.tasks[mail.name]) is task_class


def test_a_call_that_the_database_cannot_hold_is_refused(mail, sent, monkeypatch):
    monkeypatch.setattr("django_outbox.durable.refusals._LARGEST_ROW", 10_000)
    with pytest.raises(CallNotStored, match="EXCLUDE"):
        handle(partial(mail.delay, "x" * 10_000))
    assert sent() == []


def test_the_stored_arguments_are_encrypted_if_the_project_has_a_keyring(mail, sent):
    handle(partial(mail.delay, "c7x2kq"))
    assert list(calls().get().payload["call"]) == ["$jwe"]
    assert sent() == [["c7x2kq"]]


@pytest.mark.parametrize("hook", [HOOK, OWN_TABLES])
def test_a_call_is_stored_in_the_handlers_tenant(mail, sent, settings, hook):
    settings.OUTBOX_TENANTS = hook
    stored_in = []

    def note(**kwargs):
        stored_in.append(active.get())

    def call():
        with tenant("beta"):
            mail.delay(7)

    message_enqueued.connect(note)
    with tenant("acme"):
        handle(call)
    message_enqueued.disconnect(note)
    assert stored_in == ["acme"]
    assert sent() == [[7]]


@on_mongodb
@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
def test_a_handler_on_mongodb_stores_its_calls(mail, sent, way):
    fail_and_handle(partial(WAYS[way], mail))
    assert sent() == [[7]]
    assert calls().get().status == "published"


@needs_postgresql
@pytest.mark.django_db(databases=["default", "sqlite"], transaction=True)
@pytest.mark.parametrize("has_outbox", [True, False])
@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
def test_a_call_follows_a_handler_in_another_database(
    shop, mail, sent, settings, request, has_outbox, way
):
    request.addfinalizer(partial(empty_tables, "sqlite"))
    if has_outbox:
        settings.OUTBOX = {**shop.outbox, "DATABASES": ["default", "sqlite"]}
    errors = [None, ConnectionError]

    def call(message):
        WAYS[way](mail)
        if error := errors.pop():
            raise error

    ledger = Consumer(name="ledger", patterns=("#",), handler=call, database="sqlite")
    with pytest.raises(ConnectionError):
        process_once(ledger, received())
    process_once(ledger, received())
    assert sent() == [[7]]
    assert (calls().count(), calls().using("sqlite").count()) == (0, has_outbox)


def test_a_task_that_takes_a_lock_is_sent_at_once(shop, mail):
    base = type("Singleton", (DjangoTask,), {"__module__": "celery_singleton.singleton"})
    once = shop.task("once", base, ())(fail)
    fail_and_handle(partial(once.apply_async, queue=mail.name))
    assert len(shop.take(mail.name)) == 2


@needs_postgresql
@pytest.mark.django_db(databases=["default", "sqlite"], transaction=True)
def test_a_durable_call_for_another_outbox_waits_for_the_commit(shop, mail, settings, request):
    request.addfinalizer(partial(empty_tables, "sqlite"))
    celery = {**shop.outbox["CELERY"], "DURABLE": ["#"]}
    settings.OUTBOX = {"CELERY": celery, "DATABASES": ["default", "sqlite"]}
    fail_and_handle(using_outbox("sqlite")(partial(mail.delay, 7)))
    assert OutboxMessage.objects.using("sqlite").get().kind == "durable_task"
