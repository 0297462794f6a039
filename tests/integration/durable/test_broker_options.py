"""An option for the broker is applied to a durable call, or its caller is told that it is not."""

from datetime import timedelta

import pytest
from celery import Task
from django.utils import timezone
from kombu import Queue
from kombu.transport import memory

from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY
from django_outbox.foundation.logs.repeats import counting_repeats
from django_outbox.models import OutboxMessage
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked

pytestmark = pytest.mark.slow


@pytest.fixture
def pay(durable):
    return durable.task("shop.pay")(lambda amount, *_: book(amount))


@pytest.fixture
def groups(durable, monkeypatch):
    """The group of each envelope that the worker has received, from a broker that says it is SQS."""
    monkeypatch.setattr(memory.Transport, "driver_type", "sqs")
    seen, answer = [], durable.shop.answer

    def note(message):
        if ENVELOPE in message.decode()[1]:
            seen.append(message.properties.get("MessageGroupId"))
        answer(message)

    durable.shop.answer = note
    return seen


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if hasattr(each, "option")]


@on_every_database
@pytest.mark.parametrize("size", [0, LARGEST_COPY])
def test_every_envelope_of_a_call_has_its_group(durable, groups, size):
    @durable.task("shop.retry", bind=True)
    def task(self, text):
        if not self.request.retries:
            raise self.retry(countdown=0)

    task.apply_async(["x" * size], MessageGroupId="17")
    [lost] = durable.shop.take()
    durable.later()
    assert [lost.properties["MessageGroupId"], *groups] == ["17"] * 3


@pytest.mark.parametrize("group", [7, "", "with space", "x" * 129])
def test_a_group_that_sqs_would_refuse_is_left_out(durable, pay, groups, caplog, group):
    pay.apply_async([1], MessageGroupId=group)
    durable.work()
    assert groups == [None]
    assert "MessageGroupId" in warnings(caplog)[0]


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({"DelaySeconds": 300}, 300),
        ({"delay_seconds": "300", "countdown": 5}, 300),
        ({"DelaySeconds": 5, "countdown": 300}, 300),
        ({"DelaySeconds": 5000}, 900),
    ],
)
def test_a_delay_is_a_countdown(durable, groups, protocol, options, seconds):
    durable.app.conf.task_protocol = protocol
    before = timezone.now()
    durable.task("shop.book")(book).apply_async([1], **options)
    called_at = OutboxMessage.objects.get().available_at - timedelta(seconds=seconds)
    assert before <= called_at <= timezone.now()
    durable.work()
    assert booked() == []
    durable.later()
    assert booked() == [1]


def test_a_fifo_queue_has_no_delay_as_in_celery(durable, pay):
    queue = f"{durable.shop.queue}.fifo"
    pay.apply_async([1], DelaySeconds=300, queue=queue)
    [message] = durable.shop.take(queue)
    assert message.headers["eta"] is None


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("MessageDeduplicationId", {"MessageDeduplicationId": "Lovelace"}),
        ("x-delay", {"headers": {"x-delay": 5000}}),
        ("x-deduplication-header", {"headers": {"x-deduplication-header": "Lovelace"}}),
        ("BCC", {"headers": {"BCC": ["Lovelace"]}}),
        ("message_attributes", {"message_attributes": {"name": "Lovelace"}}),
        ("expiration", {"expiration": 5}),
        ("DelaySeconds", {"DelaySeconds": "Lovelace"}),
        ("max_length", {"queue": Queue("short", max_length=1)}),
    ],
)
def test_an_ignored_option_is_named_once_for_each_task(durable, caplog, name, options):
    class WithOptions(Task):
        def apply_async(self, *args, **kwargs):
            return super().apply_async(*args, **kwargs, **options)

    durable.app.conf.task_routes = {"shop.route": options}
    with counting_repeats():  # As in a worker.
        for _ in range(2):
            durable.task("shop.call")(book).apply_async([1], **options)
            durable.task("shop.class", base=WithOptions)(book).delay(1)
            durable.task("shop.route")(book).delay(1)
    for source, line in zip(["call", "class", "route"], warnings(caplog), strict=True):
        assert f"'shop.{source}' ignores the option {name}" in line
    assert "Lovelace" not in caplog.text


def test_options_that_work_are_not_named(durable, pay, caplog):
    durable.configure(DURABLE=["shop.pay"])
    pay.apply_async([1], expires=60, priority=3, MessageGroupId="a", DelaySeconds=0)
    with durable.app.connection_for_write() as own:
        pay.apply_async([1], connection=own, headers={"tenant": "a"})
    durable.task("shop.plain")(book).apply_async([1], MessageDeduplicationId="a")
    assert warnings(caplog) == []
