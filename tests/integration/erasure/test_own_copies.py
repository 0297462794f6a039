"""The signal before an erasure, and the report about text that the person's key does not cover."""

from uuid import uuid4

import pytest
from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.core.management import CommandError, call_command
from django.db import models

from django_outbox.encryption import EncryptedTextField, Erased, erase, export_subject, is_erased
from django_outbox.encryption.erasure import subject_erasing
from django_outbox.encryption.exceptions import ErasureRefused, InvalidSubject
from django_outbox.encryption.models import SubjectKey
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import patient, run, subject
from tests.integration.erasure.models import Patient, Visit
from tests.support.databases import on_every_database

pytestmark = pytest.mark.usefixtures("clinic")


def test_a_receiver_reads_the_address_before_the_erasure_and_runs_for_a_repeated_one(connect):
    ada, seen = patient(ward="3"), []

    @connect(subject_erasing)
    def clear(subject, is_repeat, **kwargs):
        row = Patient.objects.get(uid=subject.id)
        seen.append((row.email, is_repeat))
        row.ward = ""
        row.save()

    assert erase(subject(ada), dry_run=True).uncovered == {"clinic.Patient": ["ward"]}
    assert seen == []
    assert erase(subject(ada)).uncovered == {}
    assert seen == [("ada@example.com", False)]
    Patient.objects.update(ward="3")
    assert erase(subject(ada)).uncovered == {}
    assert [is_repeat for _, is_repeat in seen] == [False, True]
    assert isinstance(Patient.objects.get().email, Erased)


def test_a_key_that_a_receiver_creates_is_destroyed(connect):
    ada = patient(email=None, born=None)
    under_the_ring(ada, "name", "Ada")
    SubjectKey.objects.all().delete()
    connect(subject_erasing)(lambda **kwargs: Patient.objects.get().save())
    erase(subject(ada))
    assert list(SubjectKey.objects.values_list("wrapped", flat=True)) == [""]
    assert isinstance(Patient.objects.get().name, Erased)


def test_a_refusal_comes_before_the_receivers_and_their_error_cancels_the_erasure(connect):
    ada, bob = patient("Ada"), patient("Bob")
    Visit.objects.create(patient=ada, notes="now Bob's")
    Visit.objects.update(patient=bob)
    connect(subject_erasing)(lambda **kwargs: 1 / 0)
    with pytest.raises(ErasureRefused):
        erase(subject(ada))
    with pytest.raises(InvalidSubject):
        erase("patient:7")
    with pytest.raises(ZeroDivisionError):
        erase(subject(bob))
    assert not is_erased(subject(bob))


@pytest.mark.slow
@on_every_database
def test_the_report_names_the_models_that_keep_text_about_the_person(define):
    account = define(
        "Account",
        patient=models.ForeignKey(Patient, models.CASCADE, related_name="+"),
        email=models.EmailField(),
        extra=models.JSONField(default=dict),
        state=models.CharField(max_length=9, choices=[("new", "new")], default="new"),
    )
    token = define(
        "Token",
        account=models.ForeignKey(account, models.CASCADE),
        secret=EncryptedTextField(),
        ip=models.GenericIPAddressField(null=True),
    )
    remark = define(
        "Remark",
        content_type=models.ForeignKey(ContentType, models.DO_NOTHING, db_constraint=False),
        object_id=models.CharField(max_length=20),
        about=GenericForeignKey(),
        data=models.JSONField(),
    )
    ada, bob = patient("Ada"), patient("Bob")
    own = account.objects.create(patient=ada, email=ada.email)
    token.objects.create(account=own, secret="s", ip="192.0.2.1")
    ContentType.objects.clear_cache()
    remark.objects.create(about=ada, data={"name": "Ada"})
    expected = {
        "clinic.Account": ["email"],
        "clinic.Remark": ["data"],
        "clinic.Token": ["ip", "secret"],
    }

    assert erase(subject(bob)).uncovered == {}
    assert set(expected) < set(export_subject(subject(ada))["not_searched"])
    printed = run("outbox_erase", subject(ada), "--dry-run")
    assert all(label in printed for label in expected)
    assert "ada@" not in printed
    report = erase(subject(ada))
    assert report.uncovered == expected
    assert set(expected) < set(report.not_reached)


def test_an_export_by_an_impossible_id_fails():
    ada = patient()
    with pytest.raises(CommandError, match=r"clinic\.Patient\.uid"):
        run("outbox_export", f"patient:{ada.pk}", "--skip-checks")
    assert export_subject(("patient", uuid4()))["data"] == {}


def test_an_export_of_an_unknown_person_warns(capsys):
    call_command("outbox_export", f"patient:{uuid4()}")
    assert "not_searched" in capsys.readouterr().err
