"""Times keep their microseconds, however they get into a payload or another stored value."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone

import msgspec
import pydantic
import pytest
from django.core.serializers.json import DjangoJSONEncoder
from django.db import transaction
from django.utils.dateparse import parse_duration

from django_outbox import enqueue
from django_outbox.consumers import once_outside
from django_outbox.event_types.adapters import plain_payload
from django_outbox.models import OutboxMessage
from django_outbox.producer.validation import write_json
from tests.support.messages import received

AT = datetime(2027, 3, 4, 9, 30, 0, 123456, tzinfo=UTC)
VALUES = {"at": AT, "clock": time(9, 30, 0, 1), "took": timedelta(days=-1, microseconds=7)}


@dataclass
class AsDataclass:
    at: datetime
    clock: time
    took: timedelta


class AsModel(pydantic.BaseModel):
    at: datetime
    clock: time
    took: timedelta


class AsStruct(msgspec.Struct):
    at: datetime
    clock: time
    took: timedelta


@pytest.mark.parametrize("kind", [dict, AsDataclass, AsModel, AsStruct])
def test_every_kind_of_payload_keeps_the_microseconds(kind):
    written = json.loads(write_json(plain_payload(kind(**VALUES))))
    assert datetime.fromisoformat(written["at"]) == VALUES["at"]
    assert time.fromisoformat(written["clock"]) == VALUES["clock"]
    assert parse_duration(written["took"]) == VALUES["took"]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (AT, "2027-03-04T09:30:00.123456Z"),
        (AT.replace(microsecond=10, tzinfo=None), "2027-03-04T09:30:00.000010"),
        (AT.replace(tzinfo=timezone(-timedelta(hours=5.5))), "2027-03-04T09:30:00.123456-05:30"),
    ],
)
def test_a_time_keeps_its_offset(value, text):
    assert json.loads(write_json(value)) == text


@pytest.mark.parametrize("microsecond", [0, 120_000])
def test_a_time_in_whole_milliseconds_has_the_text_that_django_writes(microsecond):
    values = [AT.replace(microsecond=microsecond), time(9, 30, 0, microsecond)]
    assert write_json(values) == json.dumps(values, cls=DjangoJSONEncoder)


def test_a_stored_payload_is_found_by_the_time_that_was_enqueued(database):
    with transaction.atomic():
        enqueue("order.changed", {"at": AT})
    found = OutboxMessage.objects.get(payload={"at": AT})
    assert datetime.fromisoformat(found.payload["at"]) == AT


def test_the_outcome_of_an_external_request_keeps_the_microseconds(database):
    message = received()
    for _ in range(2):
        assert datetime.fromisoformat(once_outside(message, lambda key: AT)) == AT
