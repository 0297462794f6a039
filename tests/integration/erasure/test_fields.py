"""Fields that name a subject: every way of writing and reading them."""

from __future__ import annotations

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from uuid import uuid4

import pytest
from django.db import connection, connections, transaction
from django.db.models import Count, F, OuterRef, Subquery, Window
from django.db.models.functions import RowNumber
from django.http import JsonResponse
from django.template import Context, Template

from django_outbox.encryption import Erased, Subject, Undecryptable
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionSettingsError,
    InvalidSubject,
    KeyringError,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.models import SubjectKey
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.integration.erasure.conftest import NURSE_VALUES, destroy_key, nurse, patient
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support.databases import (
    needs_postgresql,
    on_every_database,
    on_mysql,
    on_postgresql_and_mysql,
)
from tests.support.plans import queries

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


@on_every_database
def test_every_type_is_encrypted_with_the_key_of_its_person():
    first, second = nurse("a"), nurse("A")
    keys = dict(SubjectKey.objects.values_list("subject", "id"))
    for each in (first, second):
        assert Nurse.objects.values(*NURSE_VALUES).get(pk=each.pk) == NURSE_VALUES
        for name in NURSE_VALUES:
            assert stored(each, name).startswith(f"ob1.s.{keys[f'nurse:{each.number}']}.")


@on_every_database
def test_every_kind_of_query_reads_values_and_keys_at_once():
    ada, bob = patient("Ada"), patient("Bob")
    for each in (ada, bob):
        Visit.objects.create(patient=each, notes=each.name)
    destroy_key(bob)
    rows = Patient.objects.order_by("pk")
    notes = Subquery(Visit.objects.filter(patient=OuterRef("uid")).values("notes")[:1])
    halves = (Patient.objects.filter(pk=each.pk) for each in (ada, bob))
    for read in (
        lambda: [each.name for each in rows.all()],
        lambda: list(rows.values_list("name", flat=True)),
        lambda: [each.name for each in rows.iterator()],
        lambda: [
            each.patient.name for each in Visit.objects.select_related("patient").order_by("pk")
        ],
        lambda: [each.name for each in rows.annotate(visits=Count("visit"))],
        lambda: [each.name for each in rows.distinct()],
        lambda: [each.name for each in next(halves).union(next(halves)).order_by("id")],
        lambda: [each.last for each in rows.annotate(last=notes)],
        lambda: [each.alias for each in rows.annotate(alias=F("name"))],
        transaction.atomic()(lambda: [each.name for each in rows.select_for_update()]),
    ):
        (readable, erased), count = queries(read)
        assert (readable, type(erased), count) == ("Ada", Erased, 1)
    ranked = rows.annotate(rank=Window(RowNumber(), order_by="pk")).filter(rank__lte=2)
    for found in (ranked, Patient.objects.raw("SELECT * FROM clinic_patient ORDER BY id")):
        assert [repr(each.name) for each in found] == ["'Ada'", "<erased>"]
    assert Patient.objects.get(email="ADA@example.com") == ada


@on_every_database
def test_a_write_fetches_each_key_once():
    ada = patient()
    assert queries(ada.save)[1] == 2
    # Only MySQL needs a query to tell whether it has stored the new keys.
    with_new_keys = 4 if connection.vendor == "mysql" else 3
    assert queries(lambda: patient("Bob"))[1] == with_new_keys
    many = [Patient(name=f"p{number}") for number in range(30)]
    assert queries(lambda: Patient.objects.bulk_create(iter(many)))[1] == with_new_keys
    many = list(Patient.objects.order_by("pk"))
    for each in many:
        each.name = f"new {each.pk}"
    assert queries(lambda: Patient.objects.bulk_update(many, ["name", "uid"]))[1] == 2
    assert queries(lambda: Patient.objects.bulk_update(many, ["name", "ward"]))[1] == 3
    assert [each.name for each in Patient.objects.order_by("pk")] == [each.name for each in many]
    assert len({stored(each, "name").split(".")[2] for each in many}) == 32


@on_every_database
def test_a_key_is_rolled_back_with_its_savepoint():
    uid = uuid4()
    with transaction.atomic():
        with suppress(ZeroDivisionError), transaction.atomic():
            patient(uid=uid)
            raise ZeroDivisionError
        assert not SubjectKey.objects.exists()
        patient(uid=uid)
    assert Patient.objects.get().name == "Ada"


@pytest.mark.parametrize("commits", [True, False])
@on_postgresql_and_mysql
def test_two_first_writers_end_with_one_key(commits):
    inserting = Event()

    def note(execute, sql, *args):
        if sql.startswith("INSERT") and "subjectkey" in sql:
            inserting.set()
        return execute(sql, *args)

    def second():
        try:
            with connection.execute_wrapper(note), transaction.atomic():
                nurse()
        finally:
            connections.close_all()

    nurse("records the fingerprint").delete()
    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            nurse()
            other = pool.submit(second)
            assert inserting.wait(30)
            transaction.set_rollback(not commits)
        other.result()
    assert SubjectKey.objects.filter(subject="nurse:7").count() == 1
    assert [each.integer for each in Nurse.objects.all()] == [7] * (1 + commits)


@on_every_database
def test_an_import_uses_the_key_that_another_writer_stored_first(monkeypatch):
    monkeypatch.setattr("django_outbox.encryption.erasure.keys._ROWS_PER_INSERT", 2)
    numbers = ["7", "null", 'a"b\\', "o'%s", "Zoë 😀"]
    waiting = ["7"]

    def overtake(execute, sql, *args):
        if sql.startswith("INSERT") and "subjectkey" in sql and waiting:
            nurse(waiting.pop())
        return execute(sql, *args)

    with connection.execute_wrapper(overtake):
        Nurse.objects.bulk_create(Nurse(number=each, text=each) for each in numbers)
    assert [each.text for each in Nurse.objects.order_by("pk")] == [NURSE_VALUES["text"], *numbers]
    subjects = SubjectKey.objects.values_list("subject", flat=True)
    assert sorted(subjects) == sorted(f"nurse:{each}" for each in numbers)


def test_a_value_without_a_person_is_refused():
    nurse()
    with pytest.raises(InvalidSubject):
        Nurse.objects.update(text="secret")
    with pytest.raises(InvalidSubject):
        Visit.objects.create(notes="secret")
    assert Nurse.objects.update(text="", integer=None, boolean=False, json=F("json")) == 1
    assert Nurse.objects.values_list("text", "boolean", "json").get() == ("", False, {"a": [1]})


@needs_postgresql
def test_a_database_without_the_keys_is_refused(database):
    other = "sqlite" if connection.vendor != "sqlite" else "postgresql"
    with pytest.raises(EncryptionSettingsError):
        Patient.objects.using(other).create(name="Ada")


@pytest.mark.parametrize("on_error", ["raise", "sentinel"])
def test_a_stale_instance_cannot_bring_the_person_back(rings, on_error):
    rings(ON_ERROR=on_error)
    ada = patient()
    destroy_key(ada)
    for write in (
        ada.save,
        lambda: Patient.objects.bulk_update([ada], ["name"]),
        lambda: Visit.objects.bulk_create([Visit(patient=ada, notes="back")]),
    ):
        with pytest.raises(SubjectErased):
            write()
    fresh = Patient.objects.get()
    fresh.ward = "closed"
    fresh.full_clean()
    fresh.save()
    assert {stored(fresh, name) for name in ("name", "email", "born")} == {"ob1.x"}
    assert SubjectKey.objects.get().wrapped == ""


def test_a_history_table_records_the_deletion_of_a_stale_instance():
    visit = Visit.objects.create(patient=patient(), notes="secret")
    destroy_key(visit.patient)
    visit.delete()
    assert [type(each.notes) for each in Visit.history.all()] == [Erased, Erased]


def test_the_marker_is_false_and_empty_but_is_not_stored_in_plaintext():
    marker = Erased()
    assert not marker
    assert (
        Template("{{ it }}{{ it|date }}{{ it|default:'-' }}").render(Context({"it": marker})) == "-"
    )
    assert JsonResponse({"it": marker}).content == b'{"it": ""}'
    of_message = Erased(is_from_message=True)
    for copied in (copy.deepcopy(of_message), pickle.loads(pickle.dumps(of_message))):
        assert (type(copied), copied.is_from_message) == (Erased, True)
    assert isinstance(
        Customer.objects.get(pk=Customer.objects.create(notes=marker).pk).notes, Erased
    )
    ada = patient()
    for use in (
        lambda: Customer.objects.create(name=marker),
        lambda: Patient(pk=ada.pk, uid=ada.uid, name=of_message).save(),
        lambda: Patient.objects.filter(email=marker).exists(),
    ):
        with pytest.raises(SubjectErased):
            use()


def test_a_missing_key_is_an_error_and_not_an_erasure(rings):
    patient()
    SubjectKey.objects.all().delete()
    with pytest.raises(UnknownKey):
        Patient.objects.get()
    rings(ON_ERROR="sentinel")
    assert isinstance(Patient.objects.get().name, Undecryptable)


def test_a_missing_keyring_is_not_masked(settings):
    patient()
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": entry("a")}, "ON_ERROR": "sentinel"}
    with pytest.raises(KeyringError):
        Patient.objects.get()


def test_values_and_keys_cannot_be_moved():
    ada, bob = patient("Ada"), patient("Bob")
    put_stored(ada, "born", stored(ada, "name"))
    with pytest.raises(DecryptionFailed):
        Patient.objects.values_list("born").get(pk=ada.pk)
    of_ada, of_bob = (SubjectKey.objects.filter(subject__endswith=each.uid) for each in (ada, bob))
    of_ada.update(wrapped=of_bob.get().wrapped)
    with pytest.raises(DecryptionFailed):
        Patient.objects.values_list("name").get(pk=ada.pk)
    with pytest.raises(DecryptionFailed):
        ada.save()


def test_a_subject_has_one_spelling():
    uid = uuid4()
    assert {Subject.of(each) for each in (("a", uid), f"a:{uid.hex.upper()}")} == {
        Subject("a", uid)
    }
    assert Subject.of("a:7") == Subject("a", 7) != Subject("b", 7)


@pytest.mark.parametrize("given", ["7", "A:7", "a:", "a: 7", "a:7\n", ("a", None), ("a", True), 7])
def test_an_invalid_subject_is_refused(given):
    with pytest.raises(InvalidSubject):
        Subject.of(given)


@on_mysql
def test_a_column_may_have_another_collation_than_the_keys():
    nurse()
    change = "ALTER TABLE clinic_nurse MODIFY text longtext {}"
    with connection.cursor() as cursor:
        try:
            for collation in ("utf8mb4_turkish_ci", "latin1_swedish_ci"):
                cursor.execute(change.format(f"COLLATE {collation}"))
                assert queries(lambda: Nurse.objects.distinct().get().text) == ("night shift", 1)
        finally:
            cursor.execute(change.format(""))
