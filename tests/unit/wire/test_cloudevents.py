import json
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox import Message
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages.cloudevents import (
    ATTRIBUTES,
    PREFIXES,
    attributes_of,
    is_json,
    message_from,
    message_from_structured,
    parse_structured,
    sequence_text,
    split_headers,
    structured_text,
)
from tests.support.strategies import INTEGERS, messages, nested

ID = UUID("01890a5d-ac96-774b-bcce-b302099a8057")
MESSAGE = Message(
    id=ID,
    topic="invoice.issued",
    body='{"invoice_id":7}',
    headers={"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"},
    schema_version=2,
    aggregate_type="billing.invoice",
    aggregate_id="7",
    sequence=3,
    correlation_id="c-1",
    causation_id="c-0",
    source="/billing",
    created_at=datetime(2026, 12, 1, 10, 0, 0, 123456, tzinfo=UTC),
)
REQUIRED = {"id": str(ID), "type": "invoice.issued"}


def test_a_messages_fields_are_written_as_cloudevents_attributes():
    assert attributes_of(MESSAGE) == {
        "specversion": "1.0",
        "id": "01890a5d-ac96-774b-bcce-b302099a8057",
        "source": "/billing",
        "type": "invoice.issued",
        "schemaversion": "2",
        "dataschema": "urn:django-outbox:schema:invoice.issued:2",
        "time": "2026-12-01T10:00:00.123456Z",
        "subject": "7",
        "partitionkey": "7",
        "aggregatetype": "billing.invoice",
        "sequence": "0000000000000000003",
        "correlationid": "c-1",
        "causationid": "c-0",
    }


def test_empty_fields_are_left_out_of_the_attributes():
    bare = Message(id=ID, topic="invoice.issued", body="null", source="/billing")
    assert set(attributes_of(bare)) == {
        "specversion",
        "id",
        "source",
        "type",
        "schemaversion",
        "dataschema",
    }


@pytest.mark.slow
@given(messages())
def test_every_attribute_name_is_known_and_legal(message):
    assert set(attributes_of(message)) <= set(ATTRIBUTES)
    assert all(name.isalnum() and name.islower() for name in ATTRIBUTES)


@pytest.mark.slow
@given(messages())
def test_a_message_survives_conversion_to_attributes_and_back(message):
    assert (
        message_from(attributes_of(message), message.body, message.headers) == message.identified()
    )


@pytest.mark.slow
@given(messages(), st.sampled_from(PREFIXES))
def test_attributes_are_read_under_every_supported_header_prefix(message, prefix):
    headers = {f"{prefix}{name}": value for name, value in attributes_of(message).items()}
    attributes, others = split_headers({**headers, **message.headers})
    assert message_from(attributes, message.body, others) == message.identified()


@pytest.mark.slow
@given(messages(headers=False))
def test_a_message_survives_conversion_to_the_structured_form_and_back(message):
    read = parse_structured(structured_text(message))
    assert read.payload == message.payload
    assert replace(read, body=message.body) == message.identified()


def test_the_structured_form_keeps_the_payload_text_and_the_trace():
    text = structured_text(replace(MESSAGE, body='{"n": 1.0}'))
    assert text.endswith(',"data":{"n": 1.0}}')
    event = json.loads(text)
    assert event["datacontenttype"] == "application/json"
    assert event["traceparent"] == MESSAGE.headers["traceparent"]
    assert message_from_structured(event).headers == MESSAGE.headers


@given(INTEGERS.filter(lambda n: n >= 0), INTEGERS.filter(lambda n: n >= 0))
def test_sequences_sort_in_the_same_order_as_text_and_as_numbers(one, other):
    assert (sequence_text(one) < sequence_text(other)) == (one < other)


def test_the_prefix_that_we_write_takes_precedence_over_other_prefixes():
    attributes, others = split_headers({"ce_type": "b", "ce-type": "a", "cloudEvents:type": "c"})
    assert attributes == {"type": "a"}
    assert others == {}


@pytest.mark.parametrize("name", ["Ce-Type", "CE-TYPE", "cloudevents:type", "CloudEvents_Type"])
def test_prefix_and_attribute_are_read_in_any_case(name):
    assert split_headers({name: "a"}) == ({"type": "a"}, {})


@pytest.mark.parametrize("name", ["ce-", "ce-a-b", "centre", "x-ce-id"])
def test_a_header_that_only_resembles_an_attribute_stays_an_ordinary_header(name):
    assert split_headers({name: "x"}) == ({}, {name: "x"})


@pytest.mark.parametrize(
    ("name", "value", "attribute", "expected"),
    [
        ("sequence", 12, "sequence", 12),
        ("sequence", b"0000012", "sequence", 12),
        ("sequence", "-0000000000000000012", "sequence", -12),
        ("sequence", 12.0, "sequence", 12),
        ("sequence", "0" * 30 + "12", "sequence", 12),
        ("sequence", "", "sequence", None),
        ("id", 17.0, "event_id", "17"),
        ("id", 1.5, "event_id", "1.5"),
        ("specversion", 1.0, "event_id", REQUIRED["id"]),
        ("specversion", "1", "event_id", REQUIRED["id"]),
        ("schemaversion", 3, "schema_version", 3),
        ("subject", b"caf\xc3\xa9", "aggregate_id", "café"),
        ("subject", True, "aggregate_id", "true"),
        ("time", datetime(2026, 1, 2, tzinfo=UTC), "created_at", datetime(2026, 1, 2, tzinfo=UTC)),
        (
            "time",
            "2026-01-02T03:00:00+03:00",
            "created_at",
            datetime(2026, 1, 2, 3, tzinfo=timezone(timedelta(hours=3))),
        ),
        (
            "time",
            "2026-01-02t03:04:05.1234567z",
            "created_at",
            datetime(2026, 1, 2, 3, 4, 5, 123456, UTC),
        ),
        ("time", "2016-12-31T23:59:60Z", "created_at", datetime(2017, 1, 1, tzinfo=UTC)),
        ("time", "", "created_at", None),
        ("traceparent", "00-a-b-01", "headers", {"traceparent": "00-a-b-01"}),
        ("comexampleextension", "x", "headers", {}),
        ("comexampleextension", ["x"], "headers", {}),
        ("causationid", None, "causation_id", ""),
    ],
)
def test_attribute_values_are_read_in_any_type_that_clients_send(name, value, attribute, expected):
    assert getattr(message_from({**REQUIRED, name: value}, "1"), attribute) == expected


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"id": None}, "id"),
        ({"id": ""}, "id"),
        ({"id": "secret-17\0"}, "id"),
        ({"id": "00000000-0000-0000-0000-000000000000"}, "id"),
        ({"type": None}, "type"),
        ({"type": "secret-17" * 50}, "type"),
        ({"type": "secret-17\ud800"}, "type"),
        ({"subject": ["secret-17"]}, "subject"),
        ({"sequence": "secret-17"}, "sequence"),
        ({"sequence": "9999999999999999999"}, "sequence"),
        ({"sequence": "١٢"}, "sequence"),
        ({"schemaversion": "secret-17"}, "schemaversion"),
        ({"schemaversion": "0"}, "schemaversion"),
        ({"schemaversion": "40000"}, "schemaversion"),
        ({"time": "secret-17"}, "time"),
        ({"time": "2026-01-02T03:00:00"}, "time"),
        ({"time": "2026-01-02T03:04:61Z"}, "time"),
        ({"time": "9999-12-31T23:59:60Z"}, "time"),
        ({"id": float("nan")}, "id"),
        ({"id": b"\xff"}, "id"),
        ({"specversion": "2.0"}, "specversion"),
    ],
)
def test_an_invalid_attribute_is_refused_by_name_and_without_its_value(changes, part):
    with pytest.raises(MalformedMessage) as caught:
        message_from({**REQUIRED, **changes}, "1")
    assert caught.value.part == part
    assert "secret-17" not in str(caught.value)


@pytest.mark.parametrize(
    ("event", "part"),
    [
        ([], "event"),
        ("text", "event"),
        ({**REQUIRED, "data": 1, "datacontenttype": "text/xml"}, "datacontenttype"),
        ({**REQUIRED, "data_base64": "%%%"}, "data_base64"),
        ({**REQUIRED, "data_base64": "/w=="}, "data_base64"),
        ({**REQUIRED, "data_base64": 7}, "data_base64"),
        ({**REQUIRED, "data": float("nan")}, "data"),
        ({**REQUIRED, "source": "\ud800", "data": 1}, "source"),
    ],
)
def test_a_malformed_structured_event_is_refused_and_the_invalid_part_is_named(event, part):
    with pytest.raises(MalformedMessage) as caught:
        message_from_structured(event)
    assert caught.value.part == part


@pytest.mark.parametrize(
    "data", [{}, {"data": None}, {"data_base64": ""}, {"data": None, "data_base64": None}]
)
def test_an_event_without_data_has_the_payload_none(data):
    assert message_from_structured({**REQUIRED, **data}).payload is None
    assert parse_structured(json.dumps({**REQUIRED, **data})).payload is None


@pytest.mark.parametrize(
    "data",
    ["0.1234567890123456789", "12345678901234567890.5", '{ "a" : [1.10, "\\u00e9"] }', "null"],
)
def test_the_data_of_the_structured_form_stays_as_it_was_written(data):
    members = json.dumps(REQUIRED)[1:-1]
    for text in (f'{{{members},"data":{data}}}', f' {{ "data" : {data} , {members} }} '):
        assert parse_structured(text).body == data


@given(st.text('{}[]",:1 \t', max_size=12))
def test_the_structured_form_is_accepted_exactly_when_it_is_valid_json(text):
    text = f'{{"id": "1", "type": "a.b"{text}'
    try:
        json.loads(text)
    except ValueError:
        with pytest.raises(MalformedMessage, match="body is not JSON"):
            parse_structured(text)
    else:
        assert parse_structured(text).topic


@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity", "1e999"])
def test_nan_infinity_and_out_of_range_numbers_are_refused(number):
    with pytest.raises(MalformedMessage, match=r"body is not JSON: (NaN|-?Infinity|a number) is"):
        parse_structured(f'{{"id": "1", "type": "a.b", "data": [{number}]}}')
    with pytest.raises(ValueError, match=r"JSON number|float"):
        _ = message_from(REQUIRED, f'{{"total": {number}}}').payload


@pytest.mark.parametrize("beside", [{}, {"data": None}])
def test_data_in_base64_is_read(beside):
    event = {**REQUIRED, **beside, "data_base64": "eyJhIjoxfQ=="}
    assert message_from_structured(event).payload == {"a": 1}
    assert parse_structured(json.dumps(event)).payload == {"a": 1}


@pytest.mark.parametrize("text", ["", "{", "[" * 100_000, "{}{}", '{"a": 1,}', "{1: 2}", '{"a" 1}'])
def test_a_structured_body_that_is_not_json_is_refused(text):
    with pytest.raises(MalformedMessage, match="body"):
        parse_structured(text)


def test_data_that_is_read_but_too_deep_to_be_written_is_refused():
    """At some depth Python still reads JSON that it cannot write any more."""
    with pytest.raises(MalformedMessage, match="data"):
        message_from_structured({**REQUIRED, "data": nested(200_000)})


def test_an_unknown_attribute_with_an_invalid_name_and_value_is_ignored():
    event = {**REQUIRED, "line\nforged": ["x"], "data": 1}
    assert message_from_structured(event).payload == 1


@pytest.mark.parametrize(
    ("content_type", "expected"),
    [
        (None, True),
        ("", True),
        ("application/json", True),
        ("Application/JSON; charset=utf-8", True),
        ("application/vnd.billing+json", True),
        ("text/plain", False),
        ("application/x-python-serialize", False),
        (7, False),
    ],
)
def test_is_json_recognises_json_content_types(content_type, expected):
    assert is_json(content_type) is expected


@pytest.mark.parametrize(
    ("packed", "own"),
    [
        ('{"tenant": "acme", "retries": 3}', {"tenant": "acme", "retries": 3}),
        (b'{"tenant": "acme"}', {"tenant": "acme"}),
        ("no JSON", {}),
        ("[1]", {}),
        (7, {}),
    ],
)
def test_headers_packed_in_ce_headers_are_merged_with_the_other_headers(packed, own):
    attributes, others = split_headers({"ce-id": "1", "ce-headers": packed, "x": "y"})
    assert attributes == {"id": "1"}
    assert others == {"x": "y", **own}


def test_a_long_header_name_is_not_cached():
    name = f"{uuid4()}{'x' * 1_000}"
    references = sys.getrefcount(name)
    assert split_headers({name: "1"}) == ({}, {name: "1"})
    assert sys.getrefcount(name) == references
