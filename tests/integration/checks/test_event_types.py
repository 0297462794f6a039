"""Checks of event types against typed consumers and stored messages."""

import pydantic
import pytest
from django.core import checks

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import database_for
from django_outbox.encryption import IndexIncomplete
from django_outbox.event_types import event_type, upcasts
from django_outbox.operations.personal_data.index_tags import tags_to_search
from tests.support.databases import on_every_database_and_mongodb
from tests.support.registries import forget_event_type, forget_upcaster

TOPIC = "letter.sent"


class Sent(pydantic.BaseModel):
    to: pydantic.SecretStr
    sender: str = "us"


class SentV2(Sent):
    pages: int


@pytest.fixture(autouse=True)
def registries():
    with isolated_registry():
        yield
    forget_event_type(TOPIC, 1)
    forget_event_type(TOPIC, 2)
    forget_upcaster(TOPIC, 1)


def ids(**options):
    return [each.id for each in checks.run_checks(**options)]


@pytest.mark.parametrize(
    ("classes", "has_upcaster", "warnings"),
    [((SentV2,), True, 0), ((Sent, SentV2), False, 0), ((SentV2,), False, 1), ((Sent,), True, 2)],
)
def test_a_version_that_a_typed_consumer_cannot_read_is_reported(classes, has_upcaster, warnings):
    event_type(TOPIC)(Sent)
    event_type(TOPIC, version=2)(SentV2)
    if has_upcaster:
        upcasts(TOPIC, 1)(lambda payload: {**payload, "pages": 1})
    consumer(*classes, name="typed")(lambda message: None)
    assert ids(tags=["django_outbox"]).count("django_outbox.W055") == warnings


@pytest.mark.slow
@on_every_database_and_mongodb
def test_messages_that_were_indexed_differently_make_a_search_refuse(database):
    def is_reported(**options):
        event_type(TOPIC, **options)(Sent)
        try:
            tags_to_search("ada@example.com", "default")
        except IndexIncomplete:
            return True
        return False

    assert not is_reported(index_by="/to", index_normalisers=["email"])
    with database_for("default").atomic():
        enqueue(Sent(to="Ada@example.com"))
    assert not is_reported(index_by="/to", index_normalisers=["email@1"])
    assert is_reported(index_by="/to", index_normalisers=["strip"])
    assert is_reported(index_by="/sender", index_normalisers=["email"])
