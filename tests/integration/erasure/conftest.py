"""The app ``clinic``, the keyring ``subjects`` and a journal for the tests of erasure."""

from __future__ import annotations

import json
from contextlib import ExitStack, contextmanager
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import Model

from django_outbox import Message, enqueue
from django_outbox.consumers.registry import isolated_registry
from django_outbox.encryption import erase
from django_outbox.encryption.exceptions import ErasureRefused
from django_outbox.encryption.models import SubjectKey
from django_outbox.event_types import event_type
from django_outbox.models import OutboxMessage
from tests.integration.encryption.conftest import entry
from tests.integration.erasure import clinic_installed
from tests.integration.erasure.models import Nurse, Patient
from tests.support.registries import forget_event_type, forget_upcaster

NURSE_VALUES = {
    "text": "night shift",
    "integer": 7,
    "decimal": Decimal("1.50"),
    "boolean": True,
    "datetime": datetime(2026, 1, 2, 3, 4, tzinfo=UTC),
    "json": {"a": [1]},
    "binary": b"\x00\x01",
}


@pytest.fixture
def rings(settings, tmp_path):
    """Set the keyring ``subjects`` and other keys of ``OUTBOX_ENCRYPTION``."""
    settings.STORAGES = {
        **settings.STORAGES,
        "erasures": {
            "BACKEND": "django.core.files.storage.FileSystemStorage",
            "OPTIONS": {"location": tmp_path / "journal"},
        },
    }

    def put(*subjects, default=None, **options):
        settings.OUTBOX_ENCRYPTION = {
            "KEYRINGS": {
                "default": default or entry("a"),
                "index": entry("i1"),
                "subjects": " ".join(subjects or [entry("s1")]),
            },
            "ERASURE_JOURNAL": "erasures",
            **options,
        }

    put()
    return put


@pytest.fixture
def clinic_app():
    with clinic_installed() as config:
        yield config


@pytest.fixture
def clinic(database, rings, clinic_app):
    """Create the app's tables, and empty them afterwards."""
    models = list(clinic_app.get_models())
    if Patient._meta.db_table not in connection.introspection.table_names():
        with connection.schema_editor() as editor:
            for model in models:
                editor.create_model(model)
    yield
    with connection.cursor() as cursor:
        for model in reversed(models):
            cursor.execute(f"DELETE FROM {model._meta.db_table}")


@pytest.fixture
def define(clinic, clinic_app):
    """Return a function that adds a model and its table to the app, for one test."""
    defined = []

    def add(name, base=Model, /, **fields):
        meta = type("Meta", (), {"app_label": "clinic"})
        model = type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})
        with connection.schema_editor() as editor:
            editor.create_model(model)
        defined.append(model)
        return model

    yield add
    for model in reversed(defined):
        with connection.schema_editor() as editor:
            editor.delete_model(model)
        del clinic_app.models[model._meta.model_name]
    clinic_app.apps.clear_cache()


@pytest.fixture
def connect():
    """Return a decorator like ``receiver``, whose receivers are disconnected after the test."""
    with ExitStack() as stack:

        def add(signal, function):
            signal.connect(function, weak=False)
            stack.callback(signal.disconnect, function)

        yield lambda signal: partial(add, signal)


def patient(name="Ada", **values):
    values = {"email": f"{name.lower()}@example.com", "born": date(1990, 5, 17), **values}
    return Patient.objects.create(name=name, **values)


def nurse(number="7"):
    return Nurse.objects.create(number=number, **NURSE_VALUES)


def subject(person):
    return f"patient:{person.uid}" if isinstance(person, Patient) else f"nurse:{person.number}"


def enter_again(person):
    """Save the values that the instance has, as if a person who has come back had typed them."""
    for field in person._meta.concrete_fields:
        if hasattr(field, "is_encrypted"):
            setattr(person, field.name, getattr(person, field.name))
    person.save()


def destroy_key(person):
    """Empty the person's key and leave the rows alone, as a copy of them would be."""
    assert SubjectKey.objects.filter(subject=subject(person)).update(wrapped="") == 1


OWN, SHARED, TYPED = "patient.admitted", "patient.referred", "patient.registered"
PERSONAL = {"x-gdpr-sensitive": True}


class Admitted:
    schema = {
        "type": "object",
        "properties": {
            "uid": {"type": "string"},
            "name": {"type": "string", "minLength": 1, **PERSONAL},
            "email": {"type": "string", **PERSONAL},
            "born": {"type": "string", "pattern": r"^\d{4}-", **PERSONAL},
        },
    }


@pytest.fixture
def topics(rings):
    """Register one topic with persons' keys, and one that other services can decrypt."""
    options = {"subject": ("patient", "/uid"), "index_by": "/email"}
    event_type(OWN, **options)(Admitted)
    event_type(SHARED, encrypt_with="topic", **options)(type("Referred", (Admitted,), {}))
    with isolated_registry():
        yield
    for topic in (OWN, SHARED, TYPED):
        forget_upcaster(topic, 1)
        for version in (1, 2):
            forget_event_type(topic, version)


def payload_of(person):
    return {
        "uid": str(person.uid),
        "name": person.name,
        "email": person.email,
        "born": str(person.born),
    }


def admit(person, topic=OWN):
    with transaction.atomic():
        return enqueue(topic, payload_of(person))


def received(row):
    """Return the message as a broker would deliver it now."""
    row = OutboxMessage.objects.get(pk=row.pk)
    return Message(
        id=row.message_id,
        topic=row.topic,
        body=json.dumps(row.payload),
        headers=row.headers,
        source="/",
    )


def run(*words):
    """Run a command, and return what it printed."""
    printed = StringIO()
    call_command(*words, stdout=printed, stderr=printed)
    return printed.getvalue()


def refused(person, match):
    keys = list(SubjectKey.objects.order_by("pk").values())
    for dry_run in (True, False):
        with pytest.raises(ErasureRefused, match=match):
            erase(person, dry_run=dry_run)
    assert list(SubjectKey.objects.order_by("pk").values()) == keys


@contextmanager
def receiving(signal, receiver):
    signal.connect(receiver)
    try:
        yield
    finally:
        signal.disconnect(receiver)
