"""An option for the broker is applied to a durable call, or the call goes to the broker."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone
from kombu.transport import memory

from django_outbox.durable.envelopes import ENVELOPE, LARGEST_COPY
from django_outbox.exceptions import CallNotStored
from django_outbox.messages.routing import Kind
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
def test_a_group_that_sqs_would_refuse_gets_a_valid_name(durable, pay, groups, group):
    for each in (group, group, "an other"):
        pay.apply_async([1], MessageGroupId=each)
    durable.work()
    assert groups[0] == groups[1] != groups[2]
    assert re.fullmatch("[!-~]{1,128}", groups[0])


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


def test_sqs_refuses_a_delay_that_is_no_number(pay, groups):
    with pytest.raises(CallNotStored, match="DelaySeconds"):
        pay.apply_async([1], DelaySeconds="soon")


for_the_broker = pytest.mark.parametrize(
    ("driver", "name", "options"),
    [
        ("sqs", "MessageDeduplicationId", {"MessageDeduplicationId": "7"}),
        ("amqp", "x-deduplication-header", {"headers": {"x-deduplication-header": "7"}}),
        ("amqp", "x-delay", {"headers": {"x-delay": 5000}}),
        ("amqp", "BCC", {"headers": {"BCC": ["audit"]}}),
        ("amqp", "expiration", {"expiration": 5}),
    ],
)


@pytest.fixture
def queue(durable):
    return f"{durable.shop.queue}.fifo"


@for_the_broker
def test_the_broker_gets_a_call_with_an_option_that_only_it_can_apply(
    durable, pay, queue, monkeypatch, driver, name, options
):
    with monkeypatch.context() as patched:
        patched.setattr(memory.Transport, "driver_type", driver)
        pay.apply_async([1], queue=queue, **options)
    durable.work()
    [message] = durable.shop.take(queue)
    assert message.headers["task"] == "shop.pay"
    assert {**message.headers, **message.properties}[name]


@for_the_broker
def test_such_a_call_is_refused_if_it_also_needs_its_row(
    durable, queue, monkeypatch, driver, name, options
):
    monkeypatch.setattr(memory.Transport, "driver_type", driver)
    with pytest.raises(CallNotStored, match=name):
        durable.task("shop.book", atomic=True)(book).apply_async([1], queue=queue, **options)
    assert not OutboxMessage.objects.exists()


@pytest.mark.parametrize(
    ("driver", "options"),
    [
        ("redis", {"headers": {"x-delay": 5000}, "expiration": 5, "DelaySeconds": "soon"}),
        ("sqs", {"MessageDeduplicationId": "7", "message_attributes": {"a": "b"}}),
        ("amqp", {"MessageDeduplicationId": "7", "expires": 60}),
    ],
)
def test_a_call_stays_durable_if_the_broker_would_not_act(pay, monkeypatch, driver, options):
    monkeypatch.setattr(memory.Transport, "driver_type", driver)
    pay.apply_async([1], **options)
    assert OutboxMessage.objects.get().kind == Kind.DURABLE_TASK
