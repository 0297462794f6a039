"""An erasure that might destroy somebody else's data, or miss the person's, is refused."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event
from uuid import uuid4

import pytest
from django.db import connection, connections, models, transaction

from django_outbox.encryption import Erased, erase, export_subject, is_erased
from django_outbox.encryption.erasure.checks import check_subjects
from django_outbox.encryption.erasure.columns import OTHER_KEYS
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.exceptions import ErasureRefused, InvalidSubject, SubjectErased
from django_outbox.encryption.models import SubjectKey
from tests.integration.erasure.columns import text_of, texts
from tests.integration.erasure.conftest import nurse, patient, refused, run, subject
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support.databases import on_every_database, on_mysql, on_postgresql_and_mysql
from tests.support.waiting import wait_for_a_waiting_connection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


def findings():
    return [each.id.rpartition(".")[2] for each in check_subjects()]


@on_every_database
def test_rows_that_share_a_generated_id_are_not_erased_together(define):
    member = define("Member", uid=models.UUIDField(default=uuid4), text=text_of("uid"))
    assert findings() == ["W096"]
    ada = member.objects.create(text="Ada")
    member.objects.create(uid=ada.uid, text="Bob")
    refused(("member", ada.uid), r"clinic\.Member\.uid")
    with pytest.raises(InvalidSubject):
        export_subject(("member", ada.uid))
    member.objects.exclude(pk=ada.pk).update(uid=uuid4())
    refused(("member", ada.uid), "outbox_reencrypt")
    run("outbox_reencrypt", "clinic")
    erase(("member", ada.uid))
    assert texts(member) == ["", "Bob"]


def test_rows_that_refer_to_a_person_may_share_the_id(define):
    note = define("Note", uid=models.UUIDField(default=uuid4), text=text_of("uid", "patient"))
    ada = patient()
    note.objects.bulk_create(note(uid=ada.uid, text="Ada") for _ in range(2))
    assert findings() == []
    assert erase(subject(ada)).erased["clinic.Note.text"] == 2


@pytest.mark.parametrize(("to_field", "expected"), [(None, ["E095"]), ("number", [])])
def test_a_foreign_key_must_hold_the_id_that_the_persons_row_uses(define, to_field, expected):
    member = define(
        "Member",
        number=models.IntegerField(unique=True),
        text=text_of("number"),
        sponsor=models.IntegerField(null=True),
        about_sponsor=text_of("sponsor"),
    )
    key = models.ForeignKey(member, models.CASCADE, to_field=to_field)
    order = define("Order", member=key, text=text_of("member"))
    for pk, name in enumerate(["Ada", "Bob"], 1):
        row = member.objects.create(pk=pk, number=pk + 1, text=name)
        order.objects.create(member=row, text=name)
    assert findings() == expected
    if expected:
        refused("member:2", r"clinic\.Member\.id")
        with pytest.raises(InvalidSubject):
            export_subject("member:2")
    else:
        erase("member:2")
        assert texts(order) == texts(member) == ["", "Bob"]


def test_foreign_keys_to_two_sequences_or_two_columns_conflict(define):
    first, second = define("First", code=models.UUIDField(unique=True)), define("Second")
    for kind, options in (("a", {"to": second}), ("b", {"to": first, "to_field": "code"})):
        define(
            f"Pair{kind}",
            one=models.ForeignKey(first, models.CASCADE, related_name="+"),
            two=models.ForeignKey(on_delete=models.CASCADE, related_name="+", **options),
            of_one=text_of("one", kind),
            of_two=text_of("two", kind),
        )
        refused((kind, 1), "to_field")


@pytest.mark.parametrize("with_save", [True, False])
@on_postgresql_and_mysql
def test_an_erasure_waits_for_a_merge(with_save):
    twin, kept = patient("Ada"), patient("Bob")
    visit = Visit.objects.create(patient=twin, notes="a broken arm")
    reached = Event()

    def note(execute, sql, *args):
        if "clinic_visit" in sql and "UPDATE" in sql:
            reached.set()
        return execute(sql, *args)

    def erase_twin():
        try:
            with connection.execute_wrapper(note):
                erase(subject(twin))
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            visit.patient = kept
            visit.save() if with_save else Visit.objects.update(patient=kept)
            erasing = pool.submit(erase_twin)
            assert reached.wait(30)
        assert type(erasing.exception()) is (type(None) if with_save else ErasureRefused)
    assert (Visit.objects.get().notes, is_erased(subject(twin))) == ("a broken arm", with_save)


@on_postgresql_and_mysql
def test_a_save_that_waits_for_the_erasure_leaves_no_tag():
    ada = patient()

    def save():
        try:
            ada.save()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool, transaction.atomic():
        erase(subject(ada))
        saving = pool.submit(save)
        pool.submit(wait_for_a_waiting_connection).result()
    saving.result()
    assert not Patient.objects.filter(email="ada@example.com").exists()


@on_every_database
@pytest.mark.parametrize("changed", [None, ("doctor", "doctor"), ("patient", "doctor")])
def test_a_field_that_lost_or_changed_its_subject_keeps_its_values(define, changed):
    columns = {"patient": models.UUIDField(), "doctor": models.UUIDField()}
    letter = define("Letter", text=text_of("patient", "patient"), **columns)
    ada = patient()
    letter.objects.create(patient=ada.uid, doctor=uuid4(), text="keep for ten years")
    letter._meta.get_field("text").subject = changed
    refused(subject(ada), r"clinic\.Letter\.text.*outbox_reencrypt")
    run("outbox_reencrypt", "clinic")
    assert "clinic.Letter.text" not in erase(subject(ada)).erased
    assert texts(letter) == ["keep for ten years"]


@on_every_database
def test_repeating_an_erasure_spares_a_restored_row_of_somebody_else():
    ada, bob = patient("Ada"), patient("Bob")
    key = SubjectKey.objects.get(subject=subject(ada))
    erase(subject(ada))
    key.save()  # As a backup from the middle of a merge has it.
    with erasing():
        Visit.objects.create(patient=ada, notes="now Bob's")
    Visit.objects.update(patient=bob)
    run("outbox_erase", "--again")
    assert (is_erased(subject(ada)), Visit.objects.get().notes) == (True, "now Bob's")


@on_every_database
def test_an_id_that_no_column_can_hold_is_refused(define):
    define("Member", number=models.IntegerField(), text=text_of("number"))
    for person in ("patient:1", f"nurse:{'7' * 41}", "member:x", "member:07", f"member:{2**70}"):
        for dry_run in (True, False):
            with pytest.raises(InvalidSubject, match=r"clinic\."):
                erase(person, dry_run=dry_run)
    assert not SubjectKey.objects.exists()


def test_the_report_names_a_column_that_cannot_hold_the_id(define):
    define("Letter", patient=models.IntegerField(), text=text_of("patient", "patient"))
    assert "clinic.Letter.patient" in erase(subject(patient())).not_reached


def test_the_report_names_other_living_keys_in_the_persons_rows():
    ada, bob = patient("Ada"), patient("Bob")
    Visit.objects.create(patient=ada, notes="now Bob's")
    assert OTHER_KEYS not in erase(subject(bob), dry_run=True).not_reached
    Visit.objects.update(patient=bob)
    assert subject(ada) in erase(subject(bob)).not_reached[OTHER_KEYS]
    assert isinstance(Visit.objects.get().notes, Erased)
    assert Patient.objects.get(pk=ada.pk).name == "Ada"


@on_mysql
def test_spellings_that_a_foreign_key_accepts_are_one_person(define):
    code = models.CharField(max_length=9, primary_key=True)
    member = define("Member", code=code, text=text_of("code"))
    key = models.ForeignKey(member, models.CASCADE)
    order = define("Order", member=key, text=text_of("member"))
    member.objects.create(code="M-7A", text="Ada")
    member(code="m-7a", text="Ada").save()
    order.objects.create(member_id="m-7a", text="Ada")
    order.objects.bulk_create(order(member_id=each, text="Ada") for each in ("m-7A", "M-7a"))
    assert SubjectKey.objects.get().subject == "member:M-7A"
    refused("member:m-7a", "spelt")

    order.objects.update(member_id="m-7a")  # As an earlier release has stored them.
    run("outbox_reencrypt", "clinic")
    for person in ("member:M-7A", "member:m-7a"):
        refused(person, "spelt")
    order.objects.update(member_id="M-7A")
    run("outbox_reencrypt", "clinic")
    erase("member:M-7A")
    assert texts(order) == [""] * 3
    with pytest.raises(SubjectErased):
        order.objects.create(member_id="m-7a", text="Ada")


@on_mysql
def test_another_spelling_in_a_plain_column_is_reported():
    nurse("A")
    refused("nurse:a", "spelt")
    nurse("a")
    assert "clinic.Nurse.number" in erase("nurse:a").not_reached
    assert [each.number for each in Nurse.objects.all() if each.text] == ["A"]
