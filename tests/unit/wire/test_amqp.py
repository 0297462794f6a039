"""What we say of AMQP is held against what pika really encodes and decodes."""

from collections import Counter
from contextlib import suppress
from dataclasses import asdict, replace
from uuid import NAMESPACE_URL, uuid4, uuid5

import pika
import pika.data
import pika.exceptions
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from django_outbox import Message
from django_outbox.brokers.rabbitmq.frames import encoded_properties
from django_outbox.conf import settings_problems
from django_outbox.exceptions import MalformedMessage, UnsendableMessage
from django_outbox.messages.amqp import (
    BUCKETS,
    HEADERS_BYTES,
    bucket_of,
    from_amqp,
    header_problem,
    headers_problem,
    is_reserved,
    to_amqp,
)
from django_outbox.producer.validation import headers_of
from tests.support.strategies import HEADER_VALUES, messages

MESSAGE = Message(id=uuid4(), topic="invoice.issued", body="{}", source="/billing")
ANY_VALUE = st.one_of(
    HEADER_VALUES,
    st.text(),
    st.floats(),
    st.integers(),
    st.binary(),
    st.lists(st.integers(), max_size=2),
    st.dictionaries(st.text(max_size=3), st.integers(), max_size=2),
    st.decimals(allow_nan=False),
)


def pikas(message):
    """The message's properties as pika encodes them."""
    return b"".join(pika.BasicProperties(**asdict(to_amqp(message))).encode())


def decoded(message):
    """The message's properties as a consumer's pika reads them."""
    return pika.BasicProperties().decode(encoded_properties(message))


@pytest.mark.slow
@given(messages())
def test_our_encoded_properties_are_identical_to_pikas(message):
    try:
        expected = pikas(message)
    except pika.exceptions.ShortStringTooLong:
        with pytest.raises(UnsendableMessage):
            encoded_properties(message)
    else:
        assert encoded_properties(message) == expected


@pytest.mark.slow
@given(messages())
def test_a_message_survives_encoding_and_decoding(message):
    assert from_amqp(decoded(message), message.body.encode()) == message.identified()


def test_a_messages_attributes_are_written_as_amqp_properties_and_headers():
    message = replace(MESSAGE, correlation_id="c-1", headers={"tenant": "acme", "n": 5})
    properties = decoded(message)
    assert properties.message_id == str(message.id)
    assert properties.type == "invoice.issued"
    assert properties.content_type == "application/json"
    assert properties.delivery_mode == 2
    assert properties.correlation_id == "c-1"
    assert properties.app_id == "/billing"
    assert properties.headers["ce-id"] == str(message.id)
    assert properties.headers["ce-specversion"] == "1.0"
    assert (properties.headers["tenant"], properties.headers["n"]) == ("acme", 5)


def test_an_aggregates_bucket_is_the_one_that_other_producers_compute():
    """Part of the wire format: another one would give every aggregate another partition."""
    message = replace(MESSAGE, aggregate_type="billing.invoice", aggregate_id="17")
    found = {name for name in decoded(message).headers if name.startswith("x-outbox-")}
    assert found == {"x-outbox-bucket-2"}
    assert bucket_of("Zürich") == "x-outbox-bucket-62"
    assert not set(BUCKETS) & set(decoded(MESSAGE).headers)


@pytest.mark.parametrize(
    "ids",
    [
        range(10_000),
        range(0, 640_000, 64),
        [uuid5(NAMESPACE_URL, str(number)) for number in range(10_000)],
    ],
)
def test_the_buckets_share_aggregates_evenly(ids):
    sizes = Counter(bucket_of(str(each)) for each in ids).values()
    assert len(sizes) == len(BUCKETS)
    assert max(sizes) < 1.25 * 10_000 / len(BUCKETS)


@given(st.text(), ANY_VALUE)
def test_an_accepted_header_survives_pika_unchanged(name, value):
    if header_problem(name, value) is not None:
        return
    pieces = []
    pika.data.encode_table(pieces, {name: value})
    table, _ = pika.data.decode_table(b"".join(pieces), 0)
    assert table == {name: value}
    assert isinstance(table[name], bool) == isinstance(value, bool)


@given(st.text(max_size=300), ANY_VALUE)
def test_a_header_that_pika_cannot_encode_is_refused(name, value):
    try:
        pika.data.encode_table([], {name: value})
    except Exception:
        assert header_problem(name, value) is not None


@given(st.text(), ANY_VALUE)
def test_the_reason_for_refusing_a_header_never_shows_its_value(name, value):
    problem = header_problem(name, value)
    if problem is not None and isinstance(value, (str, bytes)) and len(value) > 12:
        assert str(value) not in problem


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("", "x", "an empty name"),
        (7, "x", "type int"),
        ("é" * 128, "x", "256 bytes"),
        ("a\0b", "x", "NUL"),
        ("\ud800", "x", "surrogate"),
        ("ce-id", "x", "reserved"),
        ("CE-ID", "x", "reserved"),
        ("ce_type", "x", "reserved"),
        ("cloudEvents:type", "x", "reserved"),
        ("cloudEvents_type", "x", "reserved"),
        ("x-death", "x", "reserved"),
        ("x-delivery-count", 1, "reserved"),
        ("CC", "x", "reserved"),
        ("n", 2**63, "64 bits"),
        ("n", -(2**63) - 1, "64 bits"),
        ("n", 1.5, "float"),
        ("n", b"x", "bytes"),
        ("n", ["x"], "list"),
        ("n", "a\0b", "NUL"),
        ("n", "\udfff", "surrogate"),
        ("n", "x" * (HEADERS_BYTES + 1), "longer than"),
    ],
)
def test_a_header_that_cannot_be_sent_is_refused_with_the_reason(name, value, expected):
    assert expected in header_problem(name, value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tenant", "acme"),
        ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
        ("x-tenant", "acme"),
        ("é" * 127, ""),
        ("n", 2**63 - 1),
        ("n", -(2**63)),
        ("n", True),
        ("n", None),
        ("cc", "lower case is nobody's"),
    ],
)
def test_a_header_that_amqp_can_carry_is_accepted(name, value):
    assert header_problem(name, value) is None


def test_headers_that_are_too_large_together_are_refused_although_each_one_fits():
    headers = {f"h{number}": "x" * 8_000 for number in range(8)}
    assert headers_problem(headers) is None
    assert "together take" in headers_problem({**headers, "one-more": "x" * 8_000})


def test_the_error_for_several_headers_names_the_invalid_one():
    assert headers_problem({"good": 1, "bad": 1.5}).startswith("'bad' is a float")


def test_the_properties_of_the_largest_accepted_message_fit_the_smallest_usual_frame():
    own = {f"h{number}": "x" * 8_170 for number in range(8)}
    assert headers_problem(own) is None
    widest = replace(
        MESSAGE,
        topic="é" * 127,
        headers=own,
        aggregate_type="\U0001f600" * 100,
        aggregate_id="\U0001f600" * 255,
        sequence=-(2**63),
        correlation_id="é" * 127,
        causation_id="\U0001f600" * 255,
        source="é" * 127,
    )
    assert len(encoded_properties(widest)) < 128 * 1024 - 20


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"topic": "é" * 128}, "topic"),
        ({"source": "s" * 256}, "source"),
        ({"correlation_id": "c" * 256}, "correlation_id"),
        ({"correlation_id": "\ud800"}, "correlationid"),
        ({"headers": {"n": 1.5}}, "header 'n'"),
        ({"headers": {"n": ["x"]}}, "header 'n'"),
        ({"headers": {"n": 2**63}}, "header 'n'"),
        ({"headers": {"n" * 256: 1}}, "a header name"),
        ({"headers": {"n": "\ud800"}}, "header 'n'"),
    ],
)
def test_encoding_refuses_an_unsendable_message_and_names_the_invalid_part(changes, part):
    with pytest.raises(UnsendableMessage) as caught:
        encoded_properties(replace(MESSAGE, **changes))
    assert caught.value.part == part


def test_a_source_setting_longer_than_255_bytes_is_reported(settings):
    settings.OUTBOX = {"SOURCE": "/" + "é" * 128}
    ((problem, _),) = settings_problems()
    assert "OUTBOX['SOURCE'] is longer than 255 bytes" in problem


def test_a_header_of_the_callers_never_replaces_an_attribute():
    forged = replace(MESSAGE, headers={"ce-id": "forged", "ce-foo": "bar"})
    assert decoded(forged).headers["ce-id"] == str(MESSAGE.id)
    assert encoded_properties(forged) == pikas(forged)


# Reading what others write.


def received(body=b'{"a":1}', *, routing_key="", **properties):
    given = {"message_id": str(MESSAGE.id), "type": "invoice.issued", **properties}
    return from_amqp(pika.BasicProperties(**given), body, routing_key=routing_key)


def test_amqp_properties_are_used_if_cloudevents_attributes_are_missing():
    message = received(correlation_id="c-1", app_id="/other", timestamp=1_700_000_000)
    assert message.id == MESSAGE.id
    assert message.topic == "invoice.issued"
    assert (message.correlation_id, message.source) == ("c-1", "/other")
    assert message.created_at.timestamp() == 1_700_000_000


def test_a_timestamp_may_be_in_milliseconds_and_an_invalid_one_is_ignored():
    assert received(timestamp=1_700_000_000_250).created_at.timestamp() == 1_700_000_000.25
    assert received(timestamp=2**62).created_at is None


def test_the_routing_key_is_used_if_the_topic_is_missing():
    assert received(type=None, routing_key="invoice.paid").topic == "invoice.paid"


def test_cloudevents_attributes_take_precedence_over_amqp_properties():
    assert received(headers={"ce_type": "invoice.paid"}).topic == "invoice.paid"


class Long(int):
    """As pika reads 64-bit numbers before its version 1.5."""


def test_broker_headers_tables_and_binary_values_are_left_out_of_the_messages_headers():
    message = received(
        headers={
            "x-death": [{"count": 1}],
            "x-first-death-queue": "q",
            "table": {"a": 1},
            "raw": b"\xff",
            "tenant": "acme",
            "n": Long(5),
        }
    )
    assert message.headers == {"tenant": "acme", "n": 5}
    assert type(message.headers["n"]) is int


def test_a_byte_order_mark_in_the_body_is_ignored():
    assert received(b'\xef\xbb\xbf{"total": 7}').payload == {"total": 7}
    event = b'\xef\xbb\xbf{"specversion":"1.0","id":"1","type":"a.b","data":1}'
    assert received(event, content_type="application/cloudevents+json").payload == 1


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_body_may_be_in_any_encoding_of_unicode(encoding):
    assert received('{"name": "é"}'.encode(encoding)).payload == {"name": "é"}


def test_an_empty_body_is_an_event_without_data():
    assert received(b"").payload is None
    assert received(b"", content_type="application/octet-stream").payload is None


@pytest.mark.parametrize(
    "content_type",
    [
        "application/cloudevents+json; charset=utf-8",
        " Application/CloudEvents+JSON",
        "application/cloudevents",
    ],
)
def test_structured_mode_is_read_by_its_content_type(content_type):
    body = (
        b'{"specversion":"1.0","id":"01890a5d-ac96-774b-bcce-b302099a8057","type":"a.b","data":[1]}'
    )
    message = received(body, content_type=content_type, headers={"h": 1})
    assert (message.topic, message.payload, message.headers) == ("a.b", [1], {"h": 1})


@pytest.mark.parametrize("encoding", ["Utf-8", "UTF_8", "utf8 ", "us-ascii", "Identity", "8bit"])
def test_every_spelling_of_the_utf_8_content_encoding_is_accepted(encoding):
    assert received(content_encoding=encoding).payload == {"a": 1}


@pytest.mark.parametrize(
    ("properties", "body", "part"),
    [
        ({"message_id": None}, b"1", "id"),
        ({"message_id": "x\0"}, b"1", "id"),
        ({"type": None}, b"1", "type"),
        ({"content_type": "text/plain"}, b"1", "content_type"),
        ({"content_encoding": "gzip"}, b"1", "content_encoding"),
        ({}, b"\xff", "body"),
        ({"content_type": "application/cloudevents-batch+json"}, b"[]", "content_type"),
        ({"content_type": " Application/CloudEvents-Batch+json"}, b"[]", "content_type"),
        ({"content_type": "application/cloudevents+xml"}, b"<event/>", "content_type"),
        ({"content_type": "application/cloudevents+json"}, b"[]", "event"),
        ({"content_type": "application/cloudevents+json"}, b"[", "body"),
        ({"headers": {"ce-id": [1]}}, b"1", "id"),
    ],
)
def test_a_malformed_message_is_refused_and_the_invalid_part_is_named(properties, body, part):
    with pytest.raises(MalformedMessage) as caught:
        received(body, **properties)
    assert caught.value.part == part


@given(st.dictionaries(st.text(max_size=8), ANY_VALUE, max_size=5), st.binary(max_size=30))
def test_decoding_any_input_raises_nothing_but_malformed_message(headers, body):
    with suppress(MalformedMessage):
        received(body, headers=headers)


@given(st.dictionaries(st.text(max_size=300), ANY_VALUE, max_size=5))
def test_the_headers_of_any_received_message_are_valid_for_enqueue(headers):
    assume(not any(name.lower().startswith(("ce-", "ce_", "cloudevents")) for name in headers))
    headers_of("order.placed", received(headers=headers | {"ce-id": "1"}).headers)


@pytest.mark.slow
@given(messages())
def test_no_header_of_a_message_is_reserved(message):
    assert not any(is_reserved(name) for name in message.headers)
