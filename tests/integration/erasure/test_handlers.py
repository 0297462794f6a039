"""A handler cannot use an erased value as a blank, but can ignore it or test for it."""

import json
import logging
import pickle
from contextlib import suppress
from copy import deepcopy
from datetime import date
from decimal import Decimal
from uuid import uuid4

import pydantic
import pytest
from celery import Celery
from django.core.mail import EmailMessage
from django.core.management import CommandError
from django.core.serializers import serialize
from django.core.serializers.json import DjangoJSONEncoder
from django.db import connection, transaction
from django.template import Context, Template
from rest_framework import serializers

from django_outbox import enqueue
from django_outbox.consumers import consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import Ack, GiveUp, Processed
from django_outbox.consumers.registry import consumer_named
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption import Erased, SubjectErased, erase, erased_as_blank
from django_outbox.models import Delivery, OutboxMessage
from tests.integration.erasure.conftest import (
    OWN,
    admit,
    nurse,
    patient,
    payload_of,
    received,
    subject,
)
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support import deliveries
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]

HANDLED = Ack(Processed.HANDLED)


class Named(pydantic.BaseModel):
    name: str


class NameSerializer(serializers.Serializer):
    name = serializers.CharField()


@pytest.fixture
def handle():
    """Return a function that delivers an event about an erased patient to a handler."""
    ada = patient()
    message = received(admit(ada))
    erase(subject(ada))
    names = (f"handler{number}" for number in range(1000))

    def delivered(handler):
        name = next(names)
        consumer(OWN, name=name)(handler)
        return deliver(consumer_named(name), message)

    return delivered


def render(text, value):
    return Template(text).render(Context({"value": value}))


def caught(value):
    with suppress(SubjectErased):
        Patient.objects.create(name="Bob", ward=value)


USES = {
    "str": str,
    "bool": bool,
    "decimal": Decimal,
    "json": json.dumps,
    "f-string": lambda value: f"{value}",
    "percent": lambda value: "Dear %s" % value,  # noqa: UP031
    "join": lambda value: " ".join(["Dear", value]),  # noqa: FLY002
    "concatenation": lambda value: "Dear " + value,
    "equality": lambda value: value == "Ada",
    "order": lambda value: date(2000, 1, 1) < value,
    "arithmetic": lambda value: Decimal(2) * value,
    "attribute": lambda value: value.year,
    "attribute with a default": lambda value: getattr(value, "year", None),
    "Django's serializer": lambda value: serialize("json", [Patient(name=value)], fields=["name"]),
    "key": {"Ada": 1}.get,
    "Django's JSON": lambda value: json.dumps([value], cls=DjangoJSONEncoder),
    "validation": lambda value: Named(name=value),
    "dump": lambda value: Named.model_construct(name=value).model_dump_json(warnings=False),
    "serializer": lambda value: NameSerializer({"name": value}).data,
    "template": lambda value: render("{{ value }}", value),
    "template's attribute": lambda value: render("{{ value.year }}", value),
    "template's operator": lambda value: render("{% if not value %}no{% endif %}", value),
    "plain column": lambda value: Patient.objects.update(ward=value),
    "caught in the transaction": caught,
    "lookup": lambda value: Patient.objects.filter(email=value).exists(),
    "reply": lambda value: enqueue("patient.greeted", {"name": value}),
    "mail": lambda value: EmailMessage("Hello", to=[value]).recipients(),
}


@pytest.mark.parametrize(
    "read",
    [lambda message: message.payload["name"], lambda message: Patient.objects.get().name],
    ids=["payload", "model"],
)
def test_each_use_of_an_erased_value_makes_a_dead_letter(handle, read):
    ended = {name: handle(lambda it, use=use: use(read(it))) for name, use in USES.items()}
    others = {
        name: each
        for name, each in ended.items()
        if not (isinstance(each, GiveUp) and each.cause == "erased")
    }
    assert others == {}


@on_every_database
def test_a_handler_can_save_and_copy_rows_with_erased_values(handle):
    erase(subject(nurse()))

    def handler(message):
        for row in (Patient.objects.get(), Nurse.objects.get()):
            row.full_clean()
            deepcopy(row).save()
            names = [each.name for each in row._meta.fields if hasattr(each, "is_encrypted")]
            type(row).objects.bulk_update([row], names)
        Visit.objects.create(patient_id=message.payload["uid"], notes=message.payload["name"])
        Visit.objects.bulk_create([Visit(patient_id=message.payload["uid"], notes=Erased())])
        Patient.objects.update_or_create(
            uid=message.payload["uid"], defaults={"email": message.payload["email"], "ward": "A"}
        )

    assert (
        process_once("saver", received(OutboxMessage.objects.get()), handler) is Processed.HANDLED
    )
    assert [isinstance(each.notes, Erased) for each in Visit.objects.all()] == [True, True]
    assert Patient.objects.get().ward == "A"


def test_a_marker_from_a_message_does_not_overwrite_a_living_person(handle):
    bob = patient("Bob")

    def handler(message):
        bob.name = message.payload["name"]
        bob.save()

    assert isinstance(handle(handler), GiveUp)
    assert Patient.objects.get(pk=bob.pk).name == "Bob"


@on_every_database
def test_a_marker_from_a_message_may_be_saved_before_the_person_is_erased_here(handle):
    bob = patient("Bob")
    kept = Visit.objects.create(patient=bob, notes="a cough")

    def handler(message):
        Visit.objects.create(patient=bob, notes=message.payload["name"]).save()

    def upsert(message):
        visit = Visit(pk=kept.pk, patient=bob, notes=message.payload["name"])
        unique = ["id"] if connection.features.supports_update_conflicts_with_target else []
        Visit.objects.bulk_create(
            [visit], update_conflicts=True, update_fields=["notes"], unique_fields=unique
        )

    assert handle(handler) == HANDLED
    assert isinstance(handle(upsert), GiveUp)
    assert [isinstance(each.notes, Erased) for each in Visit.objects.order_by("pk")] == [
        False,
        True,
    ]


def test_a_plain_task_refuses_blanks_if_a_handler_has_called_it(handle):
    app = Celery("project", broker="memory://", set_as_current=False)
    app.conf.task_default_queue = queue = f"erased-{uuid4()}"

    @app.task(name="render", shared=False)
    def render_name(calls_another):
        if calls_another:
            render_name.delay(False)
        return f"[{Patient.objects.get().name}]"

    def run_next():
        with app.connection_for_read() as broker:
            call = broker.default_channel.basic_get(queue, no_ack=True)
        args = call.decode()[0]
        return render_name.apply(args, headers=call.headers).result

    assert handle(lambda message: render_name.delay(True)) == HANDLED
    assert isinstance(run_next(), SubjectErased)
    assert isinstance(run_next(), SubjectErased)
    render_name.delay(False)
    assert run_next() == "[]"


def test_logging_and_repr_do_not_raise(handle, caplog, monkeypatch):
    monkeypatch.setattr(Patient, "__str__", lambda self: self.name)

    def handler(message):
        ada = Patient.objects.get()
        logging.getLogger("clinic").warning("admitted %s as %s", message.payload["name"], ada)
        assert "<erased>" in repr(ada)

    assert handle(handler) == HANDLED
    assert "admitted" in caplog.text


def test_a_handler_can_ask_for_blanks(handle):
    seen = []
    handler = erased_as_blank()(lambda message: seen.append(f"[{Patient.objects.get().name}]"))
    assert handle(handler) == HANDLED
    assert seen == ["[]"]


def test_a_row_that_a_handler_has_cached_is_blank_in_a_view(handle):
    cached = []
    handle(lambda message: cached.append(pickle.dumps(Patient.objects.get())))
    assert pickle.loads(cached[0]).name == ""
    assert Patient.objects.get().name == ""


def test_process_once_raises():
    ada = patient()
    message = received(admit(ada))
    erase(subject(ada))
    with pytest.raises(SubjectErased):
        process_once("reader", message, lambda message: str(message.payload["name"]))


def test_a_celery_task_with_pydantic_gets_the_marker():
    ada = patient()
    message = received(admit(ada))
    erase(subject(ada))
    app = Celery("project", broker="memory://", set_as_current=False)
    seen = []

    @app.task(base=ConsumerTask, name="greet", shared=False, pydantic=True)
    def greet(event: Named):
        seen.append(isinstance(event.name, Erased))

    assert greet(message) == "handled"
    assert seen == [True]


def test_a_requeue_after_the_cure_releases_the_aggregate(outbox_settings):
    outbox_settings(**{**deliveries.SETTINGS, "ROUTES": [("#", {})]})
    is_cured = False
    filed = []

    @consumer(OWN, name="clinic.file")
    def file(message):
        name = message.payload["name"]
        filed.append(json.dumps(None if is_cured and isinstance(name, Erased) else name))

    store_consumers()
    ada = patient()
    with transaction.atomic():
        for _ in range(2):
            enqueue(OWN, payload_of(ada), aggregate=ada)
    erase(subject(ada))
    with suppress(CommandError):
        deliveries.consume("--skip-checks")
    dead = Delivery.objects.dead().get()
    assert (dead.last_cause, dead.attempts, filed) == ("erased", 1, [])
    is_cured = True
    store_for().requeue(Delivery.objects.dead())
    deliveries.consume("--skip-checks")
    assert filed == ["null", "null"]
