"""Deliveries taken out of what a broker sends, whatever the socket cuts it into."""

from __future__ import annotations

import struct
from uuid import uuid4

import pika
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pika import spec

from django_outbox.brokers.rabbitmq.frames import (
    HEARTBEAT,
    DeliveryReader,
    Outgoing,
    RawDelivery,
    publish_frames,
)
from django_outbox.exceptions import UnsendableMessage

short = st.text(max_size=40)
deliveries = st.builds(
    RawDelivery,
    consumer_tag=short,
    delivery_tag=st.integers(1, 2**63),
    redelivered=st.booleans(),
    exchange=short,
    routing_key=short,
    properties=st.binary(min_size=2, max_size=60),
    body=st.binary(max_size=300),
)


def frame(kind: int, payload: bytes, channel: int) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def frames_of(delivery: RawDelivery, channel: int, largest: int) -> list[bytes]:
    """As a broker sends it, the method written by pika."""
    method = spec.Basic.Deliver(
        delivery.consumer_tag,
        delivery.delivery_tag,
        delivery.redelivered,
        delivery.exchange,
        delivery.routing_key,
    )
    size = len(delivery.body)
    return [
        pika.frame.Method(channel, method).marshal(),
        frame(2, struct.pack(">HHQ", 60, 0, size) + delivery.properties, channel),
        *(frame(3, delivery.body[at : at + largest], channel) for at in range(0, size, largest)),
    ]


def other(number: int) -> bytes:
    """A frame that is none of a delivery's, told from the next one by its number."""
    return frame(1, struct.pack(">HHI", 60, 31, number), 1)


@given(st.lists(deliveries, max_size=4), st.integers(1, 200), st.data())
def test_deliveries_are_reassembled_however_the_stream_is_split_and_other_frames_pass(
    sent: list[RawDelivery], largest: int, data: st.DataObject
) -> None:
    """Each on a channel of its own, their frames between those of the others."""
    channels = [frames_of(each, n + 1, largest) for n, each in enumerate(sent)]
    stream, last, others = b"", [], 0
    while any(channels):
        chosen = data.draw(st.sampled_from([n for n, left in enumerate(channels) if left]))
        stream += channels[chosen].pop(0) + other(others)
        others += 1
        if not channels[chosen]:
            last.append(sent[chosen])
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=8)))
    found: list[RawDelivery] = []
    reader = DeliveryReader(found.append)
    pieces = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    passed = b"".join(reader(piece) for piece in pieces)
    assert found == last
    assert passed.replace(HEARTBEAT, b"") == b"".join(other(n) for n in range(others))


def test_pika_gets_a_heartbeat_when_only_deliveries_arrive() -> None:
    delivery = RawDelivery("tag", 1, False, "events", "a.b", b"\0\0", b"{}")
    reader = DeliveryReader(lambda _: None)
    assert reader(b"".join(frames_of(delivery, 1, 100))) == HEARTBEAT


def test_frames_of_a_returned_message_are_passed_on_to_pika() -> None:
    returned = pika.frame.Method(1, spec.Basic.Return(312, "NO_ROUTE", "", "a.b")).marshal()
    stream = returned + frame(2, struct.pack(">HHQ", 60, 0, 2) + b"\0\0", 1) + frame(3, b"{}", 1)
    assert DeliveryReader(lambda _: None)(stream) == stream


def test_the_protocol_header_of_another_amqp_version_is_passed_on_to_pika() -> None:
    assert DeliveryReader(lambda _: None)(b"AMQP\x00\x01\x00\x00") == b"AMQP\x00\x01\x00\x00"


@given(
    st.integers(1, 65_535),
    short,
    short,
    st.binary(max_size=3000),
    st.booleans(),
    st.integers(64, 4096),
)
def test_a_message_is_framed_as_pika_frames_it(
    channel: int, exchange: str, routing_key: str, body: bytes, mandatory: bool, frame_max: int
) -> None:
    properties = pika.BasicProperties(content_type="application/json", delivery_mode=2)
    method = spec.Basic.Publish(exchange=exchange, routing_key=routing_key, mandatory=mandatory)
    expected = pika.frame.Method(channel, method).marshal()
    expected += pika.frame.Header(channel, len(body), properties).marshal()
    for start in range(0, len(body), frame_max - 8):
        expected += pika.frame.Body(channel, body[start : start + frame_max - 8]).marshal()
    encoded = b"".join(properties.encode())
    message = Outgoing(uuid4(), exchange, routing_key, encoded, body)
    found = publish_frames(channel, message, mandatory=mandatory, frame_max=frame_max)
    assert found == expected


@pytest.mark.parametrize(
    ("routing_key", "properties", "part"),
    [
        ("x" * 256, b"", "routing key"),
        ("\ud800", b"", "routing key"),
        ("x", b"x" * 4077, "headers"),
    ],
)
def test_an_invalid_routing_key_or_oversized_headers_are_refused_before_sending(
    routing_key: str, properties: bytes, part: str
) -> None:
    message = Outgoing(uuid4(), "", routing_key, properties)
    with pytest.raises(UnsendableMessage, match=part):
        publish_frames(1, message, mandatory=True, frame_max=4096)
