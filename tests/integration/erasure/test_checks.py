"""The system checks for subjects."""

from inspect import signature
from pkgutil import resolve_name
from uuid import uuid4

import pytest
from django.db import models
from django.test.utils import isolate_apps

from django_outbox.encryption import EncryptedCharField, EncryptedTextField, compat
from django_outbox.encryption.checks import check_keyrings
from django_outbox.encryption.compat import BULK_CREATE_OPTIONS
from django_outbox.encryption.erasure import checks as subject_checks
from django_outbox.encryption.erasure.outbox import checks as outbox_checks
from django_outbox.encryption.exceptions import InvalidSubject
from tests.integration.encryption.conftest import entry
from tests.support.databases import on_mongodb


class KeysElsewhere:
    def db_for_write(self, model, **hints):
        return "sqlite" if model._meta.model_name == "subjectkey" else "postgresql"


def ids(messages):
    return sorted({each.id.removeprefix("django_outbox_encryption.") for each in messages})


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (lambda: models.UUIDField(default=uuid4, primary_key=True), []),
        (models.IntegerField, []),
        (lambda: None, ["E080"]),
        (models.EmailField, ["E081"]),
        (EncryptedTextField, ["E081"]),
        (lambda: models.BigAutoField(primary_key=True), ["E082"]),
        (lambda: models.IntegerField(db_default=1), ["E082"]),
    ],
)
def test_the_column_of_the_subject(column, expected, monkeypatch):
    with isolate_apps("tests.testapp"):

        class Row(models.Model):
            who = column()
            name = EncryptedCharField(max_length=9, subject=("customer", "who"))

            class Meta:
                app_label = "testapp"

    monkeypatch.setattr(subject_checks, "subject_fields", lambda: [Row._meta.get_field("name")])
    assert ids(subject_checks.check_subjects()) == expected


def test_the_subject_is_validated_and_written_to_migrations():
    assert EncryptedTextField(subject=["a", "b"]).deconstruct()[3]["subject"] == ("a", "b")
    with pytest.raises(InvalidSubject):
        EncryptedTextField(subject="customer_uid")


def test_a_model_with_a_subject_needs_the_keyring_of_subjects(clinic_app, rings, settings):
    assert check_keyrings() == []
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": entry("a"), "index": entry("i1")}}
    [warning] = check_keyrings()
    assert warning.id == "django_outbox_encryption.W001"
    assert "OUTBOX_SUBJECTS_KEYRING" in warning.hint


def test_a_receiver_can_share_event_types_with_a_subject_without_erasing(topics, settings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": entry("a"), "index": entry("i1")}}
    assert check_keyrings() + subject_checks.check_subjects() == []


def test_keys_must_be_in_the_database_of_the_values(clinic_app, topics, settings):
    if "postgresql" not in settings.DATABASES:
        pytest.skip("needs two databases")
    settings.DATABASE_ROUTERS = [KeysElsewhere()]
    assert ids(subject_checks.check_subjects()) == ["E083"]
    assert ids(outbox_checks.check_subjects()) == ["django_outbox.E150"]


@on_mongodb
def test_mongodb_is_refused(database, clinic_app, topics):
    assert ids(subject_checks.check_subjects()) == ["E083"]
    assert ids(outbox_checks.check_subjects()) == ["django_outbox.E150"]


@pytest.mark.parametrize(
    ("path", "name", "parameters"),
    [
        ("django.db.models.Model", "save_base", ["self", "raw"]),
        ("django.db.models.Model", "clean_fields", ["self", "exclude"]),
        ("django.db.models.QuerySet", "bulk_create", ["self", "objs", *BULK_CREATE_OPTIONS]),
        ("django.db.models.sql.compiler.SQLCompiler", "execute_sql", ["self"]),
        (
            "django.db.models.sql.compiler.SQLCompiler",
            "apply_converters",
            ["self", "rows", "converters"],
        ),
        ("django.contrib.admin.helpers", "lookup_field", ["name", "obj"]),
        ("django.contrib.admin.templatetags.admin_list", "lookup_field", ["name", "obj"]),
    ],
)
def test_the_extended_functions_of_django_have_not_changed(path, name, parameters):
    owner, message = resolve_name(path), f"{path}.{name} has changed. Adapt its patch in erasure/."
    assert (owner, name) in compat.wrapped, message
    assert list(signature(getattr(owner, name)).parameters)[: len(parameters)] == parameters, (
        message
    )
