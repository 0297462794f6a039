"""Event types that name a subject, from ``enqueue`` to the handler."""

import dataclasses
import json
from contextlib import suppress
from datetime import date
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple

import attrs
import msgspec
import pydantic
import pytest
from django.core.management import CommandError
from django.db import transaction
from prometheus_client import CollectorRegistry
from typing_extensions import TypedDict

from django_outbox import Event, enqueue, enqueue_many, reply
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.policy import Ack, GiveUp, Processed
from django_outbox.consumers.registry import consumer_named
from django_outbox.contrib import prometheus
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption import Erased, erase
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.jwe import member_subject_key
from django_outbox.encryption.models import SubjectKey
from django_outbox.event_types import InvalidEventType, event_type, upcasts
from django_outbox.event_types.reading import read_message
from django_outbox.exceptions import InvalidPayload, RejectMessage
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, Reply, StoredFailure
from django_outbox.producer.validation import byte_length, write_json
from tests.integration.erasure.conftest import (
    OWN,
    PERSONAL,
    SHARED,
    TYPED,
    Admitted,
    admit,
    destroy_key,
    patient,
    payload_of,
    received,
)
from tests.integration.erasure.models import Patient, Visit
from tests.support import deliveries
from tests.support.databases import on_every_database
from tests.support.plans import queries
from tests.support.receiving import foreign

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]


def is_dead(disposition):
    return isinstance(disposition, GiveUp) and disposition.cause == "erased"


@on_every_database
def test_personal_fields_are_encrypted_with_the_key_of_the_row():
    ada = patient()
    row = admit(ada)
    assert member_subject_key(row.payload["name"]["$jwe"]) == SubjectKey.objects.get().pk
    assert read_message(received(row)).payload == payload_of(ada)
    assert member_subject_key(admit(ada, SHARED).payload["name"]["$jwe"]) is None


@on_every_database
def test_enqueue_many_fetches_all_keys_at_once():
    admit(patient())
    people = [
        Patient(name=f"p{n}", email="p@example.com", born=date(2000, 1, 1)) for n in range(20)
    ]
    with transaction.atomic():
        rows, count = queries(lambda: enqueue_many(Event(OWN, payload_of(p)) for p in people))
    assert count <= 5  # Three for the keys, and the INSERT. MySQL reads the new ids.
    for person, row in zip(people, rows, strict=True):
        stored = OutboxMessage.objects.get(pk=row.pk)
        assert (stored.payload, stored.size) == (
            row.payload,
            byte_length(write_json(row.payload)) + 2,
        )
        assert read_message(received(row)).payload == payload_of(person)


@pytest.mark.parametrize("topic", [OWN, SHARED])
def test_nothing_personal_is_enqueued_for_an_erased_person(topic):
    ada, bob = patient(), patient("Bob")
    destroy_key(ada)
    with transaction.atomic():
        for write in (
            lambda: enqueue(topic, payload_of(ada)),
            lambda: enqueue(topic, {**payload_of(ada), "born": Erased()}),
            lambda: enqueue_many([Event(topic, payload_of(each)) for each in (bob, ada)]),
        ):
            with pytest.raises(SubjectErased, match="Pass None or leave the field out"):
                write()
        enqueue(topic, {"uid": str(ada.uid)})
        with pytest.raises(InvalidPayload):
            enqueue(topic, {"name": "Nobody"})
    assert OutboxMessage.objects.get().payload == {"uid": str(ada.uid)}


@on_every_database
@pytest.mark.parametrize("encrypt_with", ["subject", "topic"])
def test_an_event_with_empty_personal_fields_is_enqueued_for_an_erased_person(encrypt_with):
    @event_type(TYPED, subject=("patient", "/uid"), index_by="/uid", encrypt_with=encrypt_with)
    class Noted(pydantic.BaseModel):
        uid: str
        name: str | None = pydantic.Field(json_schema_extra=PERSONAL)

    ada, bob = patient(), patient("Bob")
    erase(f"patient:{ada.uid}")
    of_ada, of_bob = (Noted(uid=str(each.uid), name=None) for each in (ada, bob))
    with transaction.atomic():
        first = enqueue(TYPED, of_ada)
        enqueue(TYPED, of_ada, message_id=first.message_id, on_conflict="ignore")
        enqueue_many(Event(TYPED, each) for each in (of_ada, of_bob))
    rows = list(OutboxMessage.objects.filter(topic=TYPED).order_by("pk"))
    names = [read_message(received(row)).payload["name"] for row in rows]
    assert list(map(repr, names)) == ["<erased>", "<erased>", "None"]
    assert [bool(row.index_tag) for row in rows] == [False, False, True]
    assert all(row.size == byte_length(write_json(row.payload)) + 2 for row in rows)


@pytest.mark.parametrize(
    "options",
    [
        {"subject": "/uid"},
        {"subject": ("Patient", "/uid")},
        {"subject": ("patient", "/email")},
        {"subject": ("patient", "/missing")},
        {"subject": ("patient", "/uid"), "encrypt_with": "ring"},
    ],
)
def test_a_wrong_subject_is_refused_at_registration(options):
    with pytest.raises(InvalidEventType):
        event_type(TYPED, **options)(Admitted)


@pytest.mark.parametrize("topic", [OWN, SHARED])
def test_a_handler_gets_markers_for_a_copy_that_was_in_a_queue(topic):
    ada = patient()
    message = received(admit(ada, topic))
    destroy_key(ada)
    seen = []
    assert process_once("reader", message, seen.append) is Processed.HANDLED
    assert {name: repr(value) for name, value in seen[0].payload.items()} == {
        "uid": repr(str(ada.uid)),
        **dict.fromkeys(("name", "email", "born"), "<erased>"),
    }
    assert json.loads(seen[0].body)["name"] is None


def test_markers_survive_an_upcaster():
    ada = patient()
    message = received(admit(ada))
    properties = {"initial": {"type": "string", "minLength": 1, **PERSONAL}}
    event_type(OWN, version=2)(type("Second", (), {"schema": {"properties": properties}}))
    upcasts(OWN, 1)(lambda payload: {"initial": payload["name"][:1]})
    destroy_key(ada)
    assert isinstance(read_message(message).payload["initial"], Erased)


def store_name(message):
    Patient.objects.update(ward="changed")
    Visit.objects.create(patient_id=message.payload["uid"], notes=message.payload["name"].title())


def store_text(message):
    Patient.objects.update(ward="changed")
    Visit.objects.create(patient_id=message.payload["uid"], notes="from elsewhere")


def store_in_plaintext(message):
    Patient.objects.update(ward=message.payload["name"])


@on_every_database
@pytest.mark.parametrize("handler", [store_name, store_text, store_in_plaintext])
def test_a_handler_that_stores_data_is_rolled_back_and_dead_lettered(handler):
    ada = patient()
    message = received(admit(ada))
    destroy_key(ada)
    consumer(OWN, name="clinic.store")(handler)
    assert is_dead(deliver(consumer_named("clinic.store"), message))
    assert (Patient.objects.get().ward, Visit.objects.count()) == ("", 0)
    assert not ProcessedMessage.objects.exists()


def test_the_metrics_count_the_message_as_failed():
    ada = patient()
    message = received(admit(ada))
    destroy_key(ada)
    consumer(OWN, name="clinic.store")(store_name)
    registry = CollectorRegistry()
    prometheus.install(registry)
    try:
        deliver(consumer_named("clinic.store"), message)
        labels = {"consumer": "clinic.store", "outcome": "failed"}
        assert registry.get_sample_value("django_outbox_consumed_total", labels) == 1
    finally:
        prometheus.uninstall(registry)


def test_a_dead_delivery_is_unreadable_when_it_is_requeued(outbox_settings):
    outbox_settings(**deliveries.SETTINGS)
    seen = []

    @consumer(OWN, name="clinic.store", max_attempts=1)
    def fail_once(message):
        seen.append(repr(message.payload["name"]))
        if len(seen) == 1:
            raise RejectMessage("not now")
        Visit.objects.create(patient_id=message.payload["uid"], notes=message.payload["name"])

    store_consumers()
    ada = patient()
    admit(ada)
    with suppress(CommandError):
        deliveries.consume("--skip-checks")
    assert deliveries.states("clinic.store") == [("dead", 1)]
    erase(("patient", ada.uid))
    store_for().requeue(Delivery.objects.all())
    deliveries.consume("--skip-checks")
    assert seen == ["'Ada'", "<erased>"]
    assert deliveries.states("clinic.store")[0][0] == "done"
    assert isinstance(Visit.objects.get().notes, Erased)


def test_a_consumer_without_a_transaction_gets_a_dead_letter_too():
    ada = patient()
    message = received(admit(ada))
    destroy_key(ada)
    consumer(OWN, name="clinic.store", mode="seen")(store_in_plaintext)
    assert is_dead(deliver(consumer_named("clinic.store"), message))
    assert ProcessedMessage.objects.count() == 0


def test_the_rest_of_a_batch_is_handled():
    people = [patient(name) for name in ("Ada", "Bob", "Cem")]
    messages = [received(admit(each)) for each in people]
    destroy_key(people[1])
    consumer(OWN, name="clinic.store", batch=10)(lambda batch: [*map(store_name, batch)])
    handled = Ack(Processed.HANDLED)
    dispositions = deliver_batch(consumer_named("clinic.store"), messages)
    assert dispositions[::2] == [handled, handled]
    assert is_dead(dispositions[1])
    assert sorted(each.notes for each in Visit.objects.all()) == ["Ada", "Cem"]


# Typed consumers.

OF_MSGSPEC = msgspec.Meta(extra_json_schema=PERSONAL)
OF_PYDANTIC = pydantic.Field(json_schema_extra=PERSONAL)


@attrs.frozen
class AttrsKin:
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal = attrs.field(validator=attrs.validators.instance_of(Decimal))


@dataclasses.dataclass(frozen=True, slots=True)
class DataKin:
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal

    def __post_init__(self):
        assert self.born.year > 1900


class StructKin(msgspec.Struct, frozen=True, tag=True, rename="upper"):
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal

    def __post_init__(self):
        assert self.born.year > 1900


class OtherStruct(msgspec.Struct, tag=True, rename="upper"):
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal


class TupleKin(NamedTuple):
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal


class DictKin(TypedDict):
    born: Annotated[date, OF_MSGSPEC]
    share: Decimal


class ModelKin(pydantic.BaseModel, frozen=True, strict=True, populate_by_name=True):
    born: Annotated[date, OF_PYDANTIC] = pydantic.Field(alias="bornOn")
    share: Decimal = pydantic.Field(gt=0)
    type: Literal["kin"] = "kin"


class OtherModel(ModelKin):
    type: Literal["other"] = "other"


def model(name, fields):
    return pydantic.create_model(name, **{field: (kind, ...) for field, kind in fields})


@pytest.mark.parametrize(
    ("define", "declared", "kin"),
    [
        (dataclasses.make_dataclass, DataKin | None, DataKin),
        (dataclasses.make_dataclass, AttrsKin, AttrsKin),
        (msgspec.defstruct, OtherStruct | StructKin, StructKin),
        (msgspec.defstruct, TupleKin, TupleKin),
        (msgspec.defstruct, DictKin, DictKin),
        (model, OtherModel | ModelKin, ModelKin),
    ],
)
def test_a_typed_consumer_gets_an_instance_with_markers(define, declared, kin):
    fields = [("uid", str), ("day", date), ("kin", list[declared]), ("by_id", dict[int, declared])]
    kind = event_type(TYPED, subject=("patient", "/uid"))(define("Registered", fields))
    ada, day, one = patient(), date(2026, 1, 2), kin(born=date(1960, 1, 1), share=Decimal("0.5"))
    with transaction.atomic():
        row = enqueue(kind(uid=str(ada.uid), day=day, kin=[one], by_id={1: one}))
    destroy_key(ada)
    seen = []
    consumer(kind, name="clinic.typed")(seen.append)
    assert process_once("clinic.typed", received(row)) is Processed.HANDLED
    event = seen[0].event
    assert (type(event), event.day) == (kind, day)
    for each in (event.kin[0], event.by_id[1]):
        born, share = (each["born"], each["share"]) if kin is DictKin else (each.born, each.share)
        assert isinstance(each, type(one))
        assert isinstance(born, Erased)
        assert share == Decimal("0.5")
    assert "<erased>" in repr(seen[0].payload)


def test_an_erasure_deletes_the_tracebacks_of_the_persons_messages():
    @consumer(OWN, name="clinic.picky")
    def picky(message):
        raise ValueError(message.payload["name"])

    ada, bob = patient(), patient("Bob")
    for each in (ada, bob):
        deliver(consumer_named("clinic.picky"), received(admit(each)))
    erase(("patient", str(ada.uid)))
    assert [each.traceback is None for each in StoredFailure.objects.order_by("pk")] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("old_fields", "is_uncovered"),
    [
        ({"name": PERSONAL}, True),
        ({"name": PERSONAL, "uid": PERSONAL}, True),
        ({"name": PERSONAL, "uid": {"type": "string"}}, False),  # Version 2 says where the id is.
        ({"name": {"type": "string"}}, False),
    ],
)
def test_the_report_names_a_topic_with_a_version_that_no_erasure_reaches(old_fields, is_uncovered):
    event_type(TYPED)(type("Old", (), {"schema": {"properties": old_fields}}))
    event_type(TYPED, version=2, subject=("patient", "/uid"))(type("New", (Admitted,), {}))
    report = erase(("patient", patient().uid), dry_run=True)
    assert (TYPED in report.uncovered_events) is is_uncovered
    assert (TYPED in str(report.not_reached)) is is_uncovered
    assert not {OWN, SHARED} & set(report.uncovered_events)


def test_the_fingerprint_of_a_reply_needs_the_key_that_an_erasure_destroys(settings):
    ada, order = patient(), foreign()
    assert reply(order, OWN, payload_of(ada))
    assert reply(order, OWN, payload_of(ada) | {"name": "Corrected"})
    before = set(Reply.objects.values_list("fingerprint", flat=True))
    settings.SECRET_KEY = "another"
    assert reply(order, OWN, payload_of(ada) | {"name": "Corrected"}) is None
    assert set(Reply.objects.values_list("fingerprint", flat=True)) == before
    payload = payload_of(ada)
    destroy_key(ada)
    with pytest.raises(SubjectErased):
        reply(foreign(), OWN, payload)
