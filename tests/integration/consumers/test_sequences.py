"""A producer whose database was restored uses its sequence numbers again."""

import logging
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command

from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.messages import Message
from django_outbox.models import AggregateCursor, AuditEntry, ProcessedMessage
from tests.support.databases import on_every_database_and_mongodb

pytestmark = on_every_database_and_mongodb


@pytest.fixture(autouse=True)
def handled(database, caplog):
    caplog.set_level(logging.INFO, "django_outbox")
    seen = []
    with isolated_registry():
        consumer("#", name="single", drop_stale=True)(lambda each: seen.append(each.sequence))
        consumer("#", name="batch", drop_stale=True, batch=5)(
            lambda batch: seen.extend(each.sequence for each in batch)
        )
        yield seen


def receive(name, *sequences, customer="ada@example.com", topic="customer.changed"):
    messages = [
        Message(
            id=uuid4(),
            topic=topic,
            body="{}",
            aggregate_type="customer",
            aggregate_id=customer,
            sequence=each,
        )
        for each in sequences
    ]
    if name == "batch":
        deliver_batch(consumer_named(name), messages)
    else:
        for each in messages:
            process_once(name, each)


def command(*arguments):
    output = StringIO()
    call_command("outbox_consumers", *arguments, stdout=output)
    return output.getvalue()


@pytest.mark.parametrize("name", ["single", "batch"])
def test_a_stale_message_is_logged_as_info_and_a_repeated_sequence_as_an_error(name, caplog):
    receive(name, 2, customer="bob")
    receive(name, 1, 3)

    for sequence in (2, 1, 3):
        receive(name, sequence)

    events = [(each.event, each.levelname) for each in caplog.records if "stale" in each.msg]
    assert events == [("stale_dropped", "INFO"), *2 * [("sequence_repeated", "ERROR")]]
    assert "ada@" not in caplog.text


@pytest.mark.parametrize("name", ["single", "batch"])
def test_events_of_one_change_do_not_outdate_each_other(name, handled):
    receive(name, 1, 2)
    receive(name, 1, 2, 2, topic="customer.moved")
    assert handled == [1, 2, 2]
    ProcessedMessage.objects.all().delete()
    receive(name, 2)
    receive(name, 2, topic="customer.moved")
    assert handled == [1, 2, 2]


@pytest.mark.parametrize("name", ["single", "batch"])
def test_reset_sequences_lets_the_selected_aggregates_accept_lower_sequences(name, handled):
    receive(name, 7)
    receive(name, 8, customer="bob")

    assert "2" in command("--reset-sequences", name, "--dry-run")
    command("--reset-sequences", name, "--aggregate-id", "ada@example.com")
    receive(name, 1)
    receive(name, 2, customer="bob")
    command("--reset-sequences", name)
    receive(name, 3, customer="bob")

    assert handled == [7, 8, 1, 3]
    assert sorted(AuditEntry.objects.values_list("count", "selection")) == [
        (1, f"{name} …"),
        (2, name),
    ]


@pytest.mark.parametrize("name", ["single", "batch"])
def test_a_reset_keeps_the_sequence_and_ends_with_the_next_message(name, handled):
    position = AggregateCursor.objects.values_list("sequence", "accepts_any_sequence")
    receive(name, 7)
    assert position.get() == (7, False)
    command("--reset-sequences", name)
    assert position.get() == (7, True)
    receive(name, 0)
    assert position.get() == (0, False)
    receive(name, 0)
    assert handled == [7, 0]


def test_a_misspelt_consumer_is_an_error():
    with pytest.raises(CommandError, match="singel"):
        command("--reset-sequences", "singel")
