"""A value is encrypted for the person whom its row belongs to, whatever the instance says."""

from uuid import uuid4

import pytest
from django.db import connection, models

from django_outbox.encryption import EncryptedTextField, Erased, erase
from django_outbox.encryption.crypto import subject_key_id
from django_outbox.encryption.exceptions import InvalidSubject, SubjectErased
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.models import SubjectKey
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import patient, subject
from tests.integration.erasure.models import Patient, Visit
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


def owner(row, name):
    texts = type(row).objects.values_list(stored_text(row._meta.get_field(name)), flat=True)
    return SubjectKey.objects.get(pk=subject_key_id(texts.get(pk=row.pk))).subject


def upsert(rows, unique, names=("name",), **options):
    if connection.features.supports_update_conflicts_with_target:
        options["unique_fields"] = [unique]
    type(rows[0]).objects.bulk_create(rows, update_conflicts=True, update_fields=names, **options)


WRITES = {
    "save": lambda pk: Patient(pk=str(pk), name="new").save(update_fields=["name"]),
    "bulk_update": lambda pk: Patient.objects.bulk_update([Patient(pk=pk, name="new")], ["name"]),
    "upsert": lambda pk: upsert([Patient(pk=pk, name="new")], "pk"),
}


@on_every_database
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_an_instance_that_was_not_loaded_is_encrypted_for_the_stored_id(write):
    ada = patient()
    write(ada.pk)
    assert Patient.objects.get().name == "new"
    assert owner(ada, "name") == SubjectKey.objects.get().subject == subject(ada)
    erase(subject(ada))
    with pytest.raises(SubjectErased):
        write(ada.pk)
    assert isinstance(Patient.objects.get().name, Erased)


WRITES_WITH_ID = {
    "save": lambda row: row.save(),
    "update_fields": lambda row: row.save(update_fields=["name", "uid"]),
    "bulk_update": lambda row: Patient.objects.bulk_update([row], ["name", "uid"]),
    "upsert": lambda row: upsert([row], "pk", ["name", "uid"]),
}


@on_every_database
@pytest.mark.parametrize("write", WRITES_WITH_ID.values(), ids=WRITES_WITH_ID)
def test_an_import_does_not_bring_an_erased_person_back_under_a_new_id(write):
    ada = patient("Ada")
    erase(subject(ada))
    with pytest.raises(SubjectErased):
        write(Patient(pk=ada.pk, name="Ada"))
    assert isinstance(Patient.objects.get(uid=ada.uid).name, Erased)


WRITES_OF_ID = WRITES_WITH_ID | {
    "only the id": lambda row: row.save(update_fields=["uid"]),
    "bulk_update of the id": lambda row: Patient.objects.bulk_update([row], ["uid"]),
    "upsert by a blind index": lambda row: upsert(
        [Patient(email=Patient.objects.get().email, name=row.name, uid=row.uid)],
        "email_index",
        ["name", "uid"],
    ),
}


@on_every_database
@pytest.mark.parametrize("write", WRITES_OF_ID.values(), ids=WRITES_OF_ID)
def test_an_import_does_not_separate_a_person_from_their_key(write):
    ada = patient("Ada")
    with pytest.raises(InvalidSubject, match="uid"):
        write(Patient(pk=ada.pk, name="Ada L"))
    assert Patient.objects.values_list("uid", "name").get() == (ada.uid, "Ada")
    write(Patient(pk=ada.pk, name="Ada L", email=ada.email, uid=str(ada.uid).upper()))
    assert owner(ada, "name") == SubjectKey.objects.get().subject == subject(ada)


def test_an_id_can_be_replaced_in_a_loaded_row_or_if_it_has_no_key(define):
    uid = models.UUIDField(default=uuid4)
    name = EncryptedTextField(subject=("member", "uid"), null=True)
    member = define("Member", uid=uid, name=name)
    row = member(pk=member.objects.create().pk, name="Ada")
    row.save()
    row.uid = uuid4()
    row.save()
    assert owner(row, "name") == f"member:{row.uid}"


@pytest.mark.parametrize("link", ["pk", "id", "base_ptr_id"])
def test_a_new_child_row_does_not_replace_the_id_in_its_parent(define, link):
    uid = models.UUIDField(default=uuid4, unique=True)
    base = define("Base", uid=uid, name=EncryptedTextField(subject=("member", "uid")))
    row = base.objects.create(name="Ada")
    with pytest.raises(InvalidSubject):
        define("Member", base)(name="Ada", **{link: row.pk}).save()


@on_every_database
def test_an_import_finds_its_rows_through_a_blind_index():
    ada = patient()
    rows = [Patient(name=name, email=f"{name}@example.com") for name in ("ADA", "Bob")]
    upsert(rows, "email_index")
    assert rows[0].uid == ada.uid
    assert [each.name for each in Patient.objects.order_by("pk")] == ["ADA", "Bob"]
    for each in Patient.objects.all():
        assert owner(each, "name") == subject(each)
    assert SubjectKey.objects.count() == 2


@on_every_database
@pytest.mark.parametrize("primary_key", [True, False])
def test_an_upsert_of_a_row_that_was_inserted_meanwhile(define, primary_key):
    member = define(
        "Member",
        uid=models.UUIDField(default=uuid4, unique=True, primary_key=primary_key),
        number=models.IntegerField(unique=True),
        name=EncryptedTextField(subject=("member", "uid")),
    )
    upsert([member(number=7, name=name) for name in ("old", "new")], "number", batch_size=1)
    row = member.objects.get()
    assert (row.name, owner(row, "name")) == ("new", f"member:{row.uid}")


@on_every_database
@pytest.mark.parametrize("layout", ["inherited", "composite key"])
def test_partial_updates_and_erasure_with_other_primary_keys(define, layout):
    uid = models.UUIDField(default=uuid4, unique=True)
    name = EncryptedTextField(subject=("member", "uid"))
    if layout == "inherited":
        member = define("Member", define("Base", uid=uid), name=name)
        row = member.objects.create(name="old")
    else:
        key = {"pk": models.CompositePrimaryKey("a", "b")}
        key |= {each: models.IntegerField() for each in "ab"}
        member = define("Member", uid=uid, name=name, **key)
        row = member.objects.create(a=1, b=2, name="old")
    member(pk=row.pk, name="new").save(update_fields=["name"])
    member.objects.bulk_update([member(pk=row.pk, name="new")], ["name"])
    assert owner(row, "name") == SubjectKey.objects.get().subject == f"member:{row.uid}"
    assert erase(("member", row.uid)).erased == {"clinic.Member.name": 1}


def test_an_id_that_is_not_saved_does_not_choose_the_key():
    ada, bob = patient("Ada"), patient("Bob")
    visit = Visit.objects.create(patient=ada, notes="old")
    visit.patient = bob
    visit.save(update_fields=["notes"])
    assert owner(visit, "notes") == subject(ada)
    Visit.objects.bulk_update([visit], ["notes"])
    assert (owner(visit, "notes"), visit.patient_id) == (subject(ada), bob.uid)
    Visit.objects.bulk_update([visit], ["notes", "patient_id"])
    assert owner(visit, "notes") == subject(bob)
    Visit(pk=visit.pk, notes="new").save(update_fields=["notes"])
    assert owner(Visit.history.first(), "notes") == subject(bob)


@on_every_database
def test_a_row_whose_person_was_deleted_keeps_their_key():
    ada = patient()
    Visit.objects.bulk_create([Visit(patient=ada, notes="old")])
    Patient.objects.all().delete()
    visit = Visit.objects.get()
    visit.save()
    visit.notes = "new"
    Visit.objects.bulk_update([visit], ["notes"])
    assert (Visit.objects.get().notes, owner(visit, "notes")) == ("new", subject(ada))
    visit.delete()
    assert [owner(each, "notes") for each in Visit.history.all()] == [subject(ada)] * 2


def test_a_row_whose_person_was_deleted_and_erased_takes_no_new_value():
    ada = patient()
    Visit.objects.create(patient=ada, notes="old")
    Patient.objects.all().delete()
    stale = Visit.objects.get()
    erase(subject(ada))
    Visit.objects.get().save()
    with pytest.raises(InvalidSubject):
        stale.save()
    assert isinstance(Visit.objects.get().notes, Erased)


def test_a_row_that_lost_its_person_before_the_subject_was_declared_can_be_saved():
    under_the_ring(Visit.objects.create(), "notes", "old")
    visit = Visit.objects.get()
    visit.save()
    assert Visit.objects.get().notes == "old"
    visit.notes = "new"
    with pytest.raises(InvalidSubject):
        visit.save()
