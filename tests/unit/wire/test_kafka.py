from dataclasses import replace
from datetime import UTC, datetime

import pytest
from hypothesis import given

from django_outbox import Message
from django_outbox.brokers.kafka.records import (
    KafkaRecord,
    from_kafka,
    has_attributes,
    headers_of,
    to_kafka,
)
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages.cloudevents import message_from, split_headers
from django_outbox.transports.headers import ATTEMPTS, failed_attempts
from tests.support.messages import received
from tests.support.strategies import messages


@pytest.mark.slow
@given(messages())
def test_a_record_is_a_cloudevent_with_the_aggregate_id_as_its_key(message: Message):
    record = to_kafka(message)
    attributes, _ = split_headers({name: value.decode() for name, value in record.headers})
    found = message_from(attributes, record.value.decode())
    written = replace(message, headers=found.headers, source=message.source or "/", attempt=1)
    assert found == written.identified()
    assert record.key == (message.aggregate_id.encode() or None)


def test_a_callers_headers_are_sent_as_text_and_never_replace_an_attribute():
    own = {"tenant": 3, "vip": True, "none": None, "ce_id": "forged", "Content-Type": "text/html"}
    message = received(headers=own)
    headers = dict(to_kafka(message).headers)
    assert headers["tenant"] == b"3"
    assert headers["vip"] == b"true"
    assert headers["none"] == b""
    assert headers["ce_id"] == str(message.id).encode()
    assert headers["content-type"] == b"application/json"
    assert "Content-Type" not in headers


STRUCTURED = b'{"specversion": "1.0", "id": "a", "source": "/shop", "type": "order.placed", "data": {"n": 1}}'
BINARY = (("ce_id", b"a"), ("ce_source", b"/shop"), ("ce_type", b"order.placed"))


def read(value: bytes | None, *headers: tuple[str, bytes | None]) -> Message:
    record = KafkaRecord(b"key", value, headers)
    return from_kafka(headers_of(record), value or b"", timestamp=1_700_000_000_000)


@pytest.mark.parametrize(
    "headers",
    [
        [("content-type", b"application/cloudevents+json; charset=utf-8")],
        [("Content-Type", b"application/cloudevents+json")],
        [],
        [("trace", None)],
    ],
)
def test_a_structured_event_is_read_even_if_its_record_has_no_headers(headers):
    message = read(STRUCTURED, *headers)
    assert (message.topic, message.source, message.payload) == ("order.placed", "/shop", {"n": 1})


def test_a_null_attribute_header_is_ignored_and_the_last_of_repeated_headers_wins():
    message = read(
        b'{"n": 1}',
        ("ce_subject", None),
        ("ce_type", b"order.cancelled"),
        ("tenant", None),
        ("raw", b"\xff"),
        *BINARY,
    )
    assert message.topic == "order.placed"
    assert message.aggregate_id == ""
    assert message.headers == {"tenant": None}
    assert message.created_at == datetime(2023, 11, 14, 22, 13, 20, tzinfo=UTC)


def test_an_event_without_a_value_has_no_data():
    assert read(None, *BINARY).payload is None


def test_a_tombstone_record_is_not_an_event():
    tombstone = KafkaRecord(b"key", None, ())
    assert not has_attributes(headers_of(tombstone))


def test_confluents_wire_format_is_refused_with_an_error_that_names_the_schema_id():
    with pytest.raises(MalformedMessage, match=r"Confluent.* 258\b"):
        read(b"\x00\x00\x00\x01\x02secret", *BINARY)


def test_an_attempts_header_with_too_many_digits_counts_as_zero():
    """Its ValueError ended the consumer, and the next one that got the record."""
    record = KafkaRecord(None, b"{}", ((ATTEMPTS, b"9" * 5_000), *BINARY))
    assert failed_attempts(headers_of(record)) == 0
