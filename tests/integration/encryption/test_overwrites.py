"""With ON_ERROR="sentinel", nothing that is computed from an unreadable value replaces it."""

from __future__ import annotations

import pickle

import pytest
from django.core import serializers
from django.core.exceptions import ValidationError
from django.db import connection, transaction
from django.forms import modelform_factory

from django_outbox.encryption.masking import MASK
from tests.encryptionapp.models import Everything
from tests.integration.encryption.conftest import entry
from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.slow


VALUES = {"text": "notes", "integer": 7, "boolean": True, "json": {"a": 1}, "binary": b"x"}


@pytest.fixture
def row(database, rings):
    Everything.objects.create(**VALUES)
    rings(default=[entry("b")], ON_ERROR="sentinel")
    return Everything.objects.get()


@pytest.fixture
def restore_key(rings):
    return lambda: rings(default=[entry("b"), entry("a", "retired")], ON_ERROR="sentinel")


def assert_refused(write):
    with pytest.raises(ValidationError) as caught, transaction.atomic():
        write()
    errors = getattr(caught.value, "error_dict", {"": [caught.value]})
    assert {error.code for each in errors.values() for error in each} == {"masked"}


@pytest.mark.parametrize(
    ("name", "derive"),
    [
        ("text", lambda old: f"{old}; called"),
        ("text", lambda old: str(old)[:3]),
        ("text", lambda old: (old or "") + "; called"),
        ("text", lambda old: old or None),
        ("integer", lambda old: (old or 0) + 1),
        ("boolean", bool),
        ("boolean", lambda old: not old),
        ("json", lambda old: {**(old or {}), "b": 2}),
        ("json", lambda old: {"before": str(old)}),
        ("binary", lambda old: str(old).encode()),
    ],
)
def test_saving_a_value_derived_from_an_unreadable_one_is_refused(row, restore_key, name, derive):
    setattr(row, name, derive(getattr(row, name)))
    assert_refused(row.save)
    assert_refused(lambda: row.save(update_fields=[name]))
    assert_refused(lambda: Everything.objects.bulk_update(iter([row]), [name]))
    assert_refused(pickle.loads(pickle.dumps(row)).save)
    setattr(row, name, getattr(row, name))
    restore_key()
    assert_refused(row.save)
    assert Everything.objects.values(*VALUES).get() == VALUES


def test_a_value_derived_from_an_unreadable_one_does_not_prevent_saving_other_fields(
    row, restore_key
):
    row.text = row.text or "not available"
    assert_refused(row.full_clean)
    row.char = "new"
    row.save(update_fields=["char"])
    restore_key()
    assert Everything.objects.values_list("text", "char").get() == ("notes", "new")


def test_an_unreadable_value_can_be_replaced_by_assigning_a_new_one(row):
    row.text, row.boolean, row.integer = "new", False, None
    row.save()
    assert Everything.objects.values_list("text", "boolean", "integer").get() == (
        "new",
        False,
        None,
    )


def test_an_unreadable_field_can_be_changed_after_its_key_is_back_and_the_row_is_refreshed(
    row, restore_key
):
    assert not any([row.text, row.integer])
    Everything.objects.update(integer=1)
    restore_key()
    row.refresh_from_db()
    row.text += "; called"
    row.integer += 1
    row.save()
    assert Everything.objects.values_list("text", "integer").get() == ("notes; called", 2)


def test_saving_a_text_that_contains_the_mask_is_refused(row, restore_key):
    sent = f"{row.text}; called"
    form_class = modelform_factory(Everything, fields=["text"])
    for _ in range(2):
        assert form_class({"text": sent}, instance=Everything.objects.get()).has_error(
            "text", "masked"
        )
        assert_refused(lambda: Everything.objects.update(text=sent))
        read = Everything.objects.get()
        read.text = sent
        assert_refused(read.save)
        restore_key()
    assert Everything.objects.get().text == "notes"


def test_text_with_mask_characters_is_saved_if_it_overwrites_no_unreadable_value(row):
    card = Everything(text=f"{MASK}1234")
    card.full_clean()
    card.save()
    card.save()
    form_class = modelform_factory(Everything, fields=["text", "char"])
    sent = {"text": f"{MASK}5678", "char": f"{MASK}9"}
    form_class(sent, instance=Everything.objects.get(pk=card.pk)).save()
    assert Everything.objects.values("text", "char").get(pk=card.pk) == sent
    dump = serializers.serialize("json", Everything.objects.filter(pk=card.pk))
    Everything.objects.filter(pk=card.pk).delete()
    next(serializers.deserialize("json", dump)).save()
    assert Everything.objects.values("text", "char").get(pk=card.pk) == sent


def test_a_derived_value_is_also_refused_in_an_upsert_and_after_a_key_rotation(row, rings):
    row.integer = (row.integer or 0) + 1
    upsert = {"update_conflicts": True, "update_fields": ["integer"]}
    if connection.features.supports_update_conflicts_with_target:
        upsert["unique_fields"] = ["id"]
    assert_refused(lambda: Everything.objects.bulk_create([row], **upsert))
    rings(default=[entry("c")])
    Everything.objects.update(integer=7)
    rings(default=[entry("b")], ON_ERROR="sentinel")
    assert_refused(row.save)


HISTORY_MODELS = """
import reversion
from django.db import models
from simple_history.models import HistoricalRecords
from django_outbox.encryption import *

@reversion.register(ignore_duplicates=True)
class Patient(models.Model):
    name = models.CharField(max_length=20)
    email = EncryptedEmailField()
    email_index = BlindIndexField("email", unique=True)
    visits = EncryptedIntegerField()
    photo = EncryptedBinaryField()
    history = HistoricalRecords()
"""

HISTORY_STEPS = """
import pytest, reversion
from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.test import override_settings
from reversion.models import Version
from crm.models import Patient
from django_outbox.encryption import stored_values

def keys(default, **options):
    rings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "default": default}
    return override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": rings, **options})

old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"].replace("primary", "retired")
for name in "ab":
    Patient.objects.create(name=name, email=f"{name}@example.com", visits=3, photo=b"x")
with keys(new, ON_ERROR="sentinel"):
    patient = Patient.objects.get(name="a")
    for patient.name in ("c", "d"):
        with reversion.create_revision():
            patient.save()
    with pytest.raises(ValidationError):
        Version.objects.first().revert()
    with reversion.create_revision():
        patient.delete()
with keys(new), stored_values():
    Patient.objects.get(name="b").delete()

def assert_history_is_readable():
    found = list(Patient.history.order_by("pk").values_list("email", "visits", "photo"))
    assert found == [(f"{name}@example.com", 3, b"x") for name in "abaaab"], found

with keys(f"{new} {old}"):
    assert_history_is_readable()
    call_command("check", databases=["default"])
    call_command("outbox_reencrypt")
with keys(new):
    assert_history_is_readable()
    call_command("check", databases=["default"])
    assert Patient.history.filter(email="a@example.com").count() == 4
"""


@pytest.mark.thorough
def test_history_packages_record_a_row_with_unreadable_values(tmp_path):
    apps = ["django.contrib.contenttypes", "django.contrib.auth", "simple_history", "reversion"]
    with small_project(tmp_path, "sqlite", *apps, "crm") as project:
        project.write("crm/models.py", HISTORY_MODELS)
        # This project has accepted that reversion copies the values that it can read.
        silenced = 'SILENCED_SYSTEM_CHECKS = ["django_outbox_encryption.E106"]'
        project.write("settings.py", f"{SETTINGS}{silenced}")
        steps = f"new = {entry('b')!r}\n{HISTORY_STEPS}"
        project.run("$ makemigrations crm", "$ migrate -v0", steps)
