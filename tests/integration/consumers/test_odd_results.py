"""Whatever a handler raises or returns, only its own message is affected."""

import asyncio
import dataclasses
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, connection
from django.utils.translation import gettext_lazy
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks.running import register_consumer
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.models import Delivery, OutboxMessage, StoredFailure
from django_outbox.relay.loop import Relay
from django_outbox.transports import SourceUnavailable
from tests.integration.django_tasks.conftest import BACKEND, LOCAL
from tests.support.celery_shop import shop
from tests.support.databases import on_mysql, on_postgresql, on_postgresql_and_mysql, on_sqlite
from tests.support.deliveries import SETTINGS, book, booked, consume, make_due, send, states
from tests.support.tasks import task
from tests.testapp.models import LedgerEntry

__all__ = ["shop"]

pytestmark = pytest.mark.slow


def explode(*_):
    raise ZeroDivisionError


def leave(*_):
    raise SystemExit


def variant(base, **attributes):
    return type(f"Odd{base.__name__}", (base,), attributes)


def changed(error, **attributes):
    for name, value in attributes.items():
        setattr(error, name, error if value is ... else value)
    return error


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: object


TEXTS = st.text(st.characters(exclude_categories=())) | st.sampled_from(
    ["\0", "\ud800", "%s %d", "ü" * 100_000]
)
VALUES = st.recursive(
    TEXTS
    | st.none()
    | st.integers()
    | st.floats()
    | st.binary()
    | st.timedeltas()
    | st.sampled_from(
        [
            object(),
            10**400,
            Decimal(5),
            datetime.min,  # noqa: DTZ901 - an odd value
            gettext_lazy("closed"),
            KeyError("secret"),
            variant(object, __str__=explode, __bool__=explode)(),
        ]
    ),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS | st.integers(), inner),
    max_leaves=3,
)
CLASSES = [
    ValueError,
    SystemExit,
    StopIteration,
    GeneratorExit,
    MemoryError,
    DatabaseError,
    SourceUnavailable,
    asyncio.CancelledError,
    RejectMessage,
    Frozen,
    variant(BaseException),
    variant(Exception, __str__=explode, __repr__=explode),
    variant(Exception, __str__=leave),
    variant(Exception, __getattr__=explode),
    variant(Exception, __bool__=explode, __eq__=explode),
    variant(Exception, __len__=lambda _: 0, __module__=None),
    variant(Exception, __notes__=5, __qualname__="\0\ud800" * 500),
    variant(DatabaseError, __str__=explode),
    variant(RejectMessage, __init__=lambda *_: None),
    variant(PostponeMessage, __init__=lambda *_: None),
    lambda value: PostponeMessage(value, value),
    lambda value: PostponeMessage(600, value),
    lambda value: changed(PostponeMessage(600, ""), delay=value, reason=value),
    lambda value: changed(RejectMessage(""), reason=value),
    lambda value: changed(ValueError(value), __cause__=..., __notes__=[value]),
    lambda value: variant(BaseExceptionGroup, derive=explode)("", [SystemExit(), KeyError(value)]),
]
#: What the handler does for each number: the class to raise with the value, or None to return it.
script, calls = [], []


def misbehave(number):
    calls.append(number)
    LedgerEntry.objects.create(account="odd", amount=number)
    kind, value = script[number]
    if kind is None:
        return value
    raise kind(value)


def plan(*pairs):
    script[:], calls[:] = pairs, []


def odd_consumer(message):
    return misbehave(message.payload["n"])


@task
def odd_task(number=0):
    return misbehave(number)


def for_odd_results(test):
    """Call the test with lists of (class, value) pairs."""
    delays = (float("inf"), float("nan"), timedelta.max)
    known = [(kind, "\0\ud800") for kind in CLASSES]
    known += [(lambda value: PostponeMessage(value, "early"), each) for each in delays]
    pairs = st.tuples(st.none() | st.sampled_from(CLASSES), VALUES)
    test = example(known)(given(st.lists(pairs, min_size=8, max_size=8))(test))
    return settings(max_examples=5, suppress_health_check=list(HealthCheck))(test)


@pytest.fixture(autouse=True)
def project(database, settings, outbox_settings):
    settings.TASKS = {"default": {"BACKEND": BACKEND}}
    later = {"BACKOFF_BASE": 10**5, "BACKOFF_CAP": 10**5}
    outbox_settings(**SETTINGS, **later, CONSUMERS=later, SHOW_ERROR_DETAILS=True)
    with isolated_registry():
        register_consumer()
        consumer("order.placed", name="ledger")(book)
        yield


def work():
    with suppress(CommandError):  # It reports dead letters.
        consume("--skip-checks")


@pytest.mark.full_except("deliveries")
@pytest.mark.parametrize("is_local", [False, True], ids=["deliveries", "local"])
@pytest.mark.parametrize("handler", ["consumer", "batch", "task"])
def test_the_next_message_is_handled_whatever_a_handler_raises_or_returns(
    is_local, handler, outbox_settings
):
    if handler == "batch":
        consumer("odd", name="odd", batch=5)(lambda batch: [odd_consumer(m) for m in batch])
    else:
        consumer("odd", name="odd")(odd_consumer)
    if is_local:
        outbox_settings(PUBLISHERS=LOCAL)
    else:
        store_consumers()

    @for_odd_results
    def check(pairs):
        for model in (Delivery, OutboxMessage, StoredFailure, LedgerEntry):
            model.objects.all().delete()
        plan(*pairs)
        for number in range(len(pairs)):
            odd_task.enqueue(number) if handler == "task" else send(number, topic="odd")
        send(2)

        Relay().drain() if is_local else work()

        assert booked() == [2]
        assert set(calls) == set(range(len(pairs)))
        # Each one has either been committed, or its failure is on record.
        assert len(booked("odd")) + StoredFailure.objects.count() == len(pairs)
        assert not Delivery.objects.running().exists()

    check()


def test_a_celery_task_has_a_storable_result_whatever_its_handler_raises_or_returns(shop, caplog):
    shop.task("odd", topics=["odd"])(odd_consumer)
    store_consumers()

    @for_odd_results
    def check(pairs):
        for model in (Delivery, OutboxMessage, StoredFailure, LedgerEntry):
            model.objects.all().delete()
        plan(*pairs)
        send(*range(len(pairs)), topic="odd")
        shop.tick()
        assert set(calls) == set(range(len(pairs)))
        assert len(booked("odd")) + StoredFailure.objects.count() == len(pairs)
        assert not Delivery.objects.running().exists()
        assert b"\0" not in caplog.text.encode()

    check()


def test_a_delay_in_seconds_postpones_the_message():
    consumer("odd", name="odd")(odd_consumer)
    plan((lambda value: PostponeMessage(600, value), KeyError("a")))
    send(0, topic="odd")
    work()
    failure = StoredFailure.objects.get()
    assert (states("odd"), failure.delay, failure.reason) == ([("pending", 0)], 600, "KeyError")


def test_numbers_as_keys_of_a_return_value_become_strings():
    plan((None, {7: "sent"}))
    result = odd_task.enqueue()
    work()
    result.refresh()
    assert result.return_value == {"7": "sent"}


@pytest.mark.parametrize("is_local", [False, True], ids=["deliveries", "local"])
@pytest.mark.parametrize("value", [object(), float("nan"), "\0"], ids=["object", "nan", "nul"])
def test_a_return_value_that_cannot_be_stored_fails_the_task_once(value, is_local, outbox_settings):
    if is_local:
        outbox_settings(PUBLISHERS=LOCAL)
    plan((None, value))
    result = odd_task.enqueue()
    Relay().drain() if is_local else work()
    result.refresh()
    assert (result.status, len(calls), booked("odd")) == ("FAILED", 1, [])
    assert (OutboxMessage if is_local else Delivery).objects.get().status == "dead"


@on_mysql
def test_a_return_value_that_is_too_large_for_the_server_fails_the_task_once():
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        plan((None, "x" * cursor.fetchone()[0]))
    odd_task.enqueue()
    work()
    assert states("django-tasks") == [("dead", 1)]


def fill_disk(text="No space left on device"):
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(f"DO $$ BEGIN RAISE disk_full USING MESSAGE = '{text}'; END $$")
        cursor.execute(f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = '{text}'")


@on_postgresql_and_mysql
@pytest.mark.parametrize(("text", "attempts"), [("is full", 0), ("pgsql_tmp or #sql is full", 1)])
def test_a_full_disk_counts_no_attempt_unless_a_query_lacks_temporary_space(text, attempts):
    consumer("odd", name="odd")(lambda message: fill_disk(text))
    send(1, topic="odd")
    work()
    assert states("odd") == [("pending", attempts)]


@on_sqlite
def test_a_message_is_handled_once_sqlite_has_space_again():
    pages = [1]  # SQLite raises the limit to the file's current size.

    @consumer("odd", name="odd", max_attempts=1)
    def store(message):
        with connection.cursor() as cursor:
            cursor.execute(f"PRAGMA max_page_count = {pages[0]}")
            try:
                cursor.execute("CREATE TABLE large AS SELECT zeroblob(20000000)")
                cursor.execute("DROP TABLE large")
            finally:
                connection.connection.execute("PRAGMA max_page_count = 1000000000")

    send(1, topic="odd")
    work()
    assert states("odd") == [("pending", 0)]
    pages[0] = 10**9
    make_due()
    work()
    assert states("odd")[0][0] == "done"


@on_postgresql
def test_a_full_disk_does_not_repeat_a_handler_without_a_transaction_forever(monkeypatch):
    consumer("odd", name="odd", mode="seen", max_attempts=1)(lambda message: None)
    monkeypatch.setattr("django_outbox.consumers.inbox.InboxTable.add", lambda *_: fill_disk())
    send(1, topic="odd")
    work()
    assert states("odd") == [("dead", 1)]
    assert OperationalError.__name__ in StoredFailure.objects.get().reason
