"""An erasure is judged by the rows too: restored tables, former keys, and the dump of the keys."""

import json
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import connection, models

from django_outbox.encryption import (
    EncryptedTextField,
    Erased,
    addresses,
    begin_anew,
    erase,
    is_erased,
    rotation,
)
from django_outbox.encryption.erasure import journal, subject_erased, subject_erasing
from django_outbox.encryption.erasure.columns import OTHER_KEYS, subject_fields
from django_outbox.encryption.erasure.rotation import SubjectFieldSource
from django_outbox.encryption.exceptions import ErasureRefused
from django_outbox.encryption.management.commands import outbox_keys
from django_outbox.encryption.models import KeyFingerprint, SubjectKey
from django_outbox.models import OutboxMessage
from tests.integration.encryption.conftest import destroys_keys, entry, stored
from tests.integration.erasure.backups import backup, problems, rewrap
from tests.integration.erasure.conftest import (
    SHARED,
    admit,
    enter_again,
    nurse,
    patient,
    run,
    subject,
)
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support.databases import on_every_database
from tests.support.tenants import HOOK, OWN_TABLES, OwnTables, retire, tenant

__all__ = ["destroys_keys"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


def backup_of(model):
    """Return a function that restores only this model's table."""
    table = model._meta.db_table
    names = [each.column for each in model._meta.concrete_fields if not each.generated]
    columns = ", ".join(map(connection.ops.quote_name, names))
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {columns} FROM {table}")
        rows = cursor.fetchall()

    def restore():
        with connection.cursor() as cursor:
            cursor.execute(f"DELETE FROM {table}")
            marks = ", ".join(["%s"] * len(names))
            cursor.executemany(f"INSERT INTO {table} ({columns}) VALUES ({marks})", rows)

    return restore


def reencrypt():
    run("outbox_reencrypt", "clinic", "--skip-checks")


@pytest.fixture
def repeats(connect):
    """Clear the unencrypted ward in a receiver, and return ``is_repeat`` of each erasure."""
    seen = []
    connect(subject_erasing)(lambda is_repeat, **kwargs: seen.append(is_repeat))

    @connect(subject_erased)
    def clear(subject, **kwargs):
        if subject.kind == "patient":
            Patient.objects.filter(uid=subject.id).update(ward="")

    return seen


@pytest.mark.parametrize("how", ["--again", "erase"])
@on_every_database
def test_a_restored_table_is_erased_again(repeats, how):
    ada, bob = patient("Ada", ward="1"), patient("Bob", ward="2")
    restore = backup_of(Patient)
    erase(subject(ada))
    restore()
    assert problems() == ["W100"]
    assert subject(ada) in run("outbox_erase", "--again", "--dry-run")
    run("outbox_erase", *([how] if how == "--again" else [subject(ada), "--noinput"]))
    assert problems() == []
    assert not Patient.objects.filter(email=ada.email).exists()
    assert dict(Patient.objects.values_list("pk", "ward")) == {ada.pk: "", bob.pk: "2"}
    assert run("outbox_erase", "--again").startswith("0 erasures")
    assert repeats == [False, True]


def test_a_restored_row_without_an_id_is_found_by_its_key():
    ada = patient()
    visit = Visit.objects.create(patient=ada, notes="secret")
    Visit.objects.update(patient=None)
    restore = backup_of(Visit)
    erase(subject(ada))
    restore()
    run("outbox_erase", "--again")
    assert stored(visit, "notes") == "ob1.x"


def test_what_is_no_leftover_is_left_alone(settings, repeats):
    settings.OUTBOX_TENANTS = HOOK
    ada, bob = patient("Ada"), patient("Bob")
    Visit.objects.create(patient=bob, notes="secret")
    erase(subject(ada))
    begin_anew(subject(ada))
    enter_again(ada)
    erase(subject(bob))
    Visit.objects.update(notes="")
    with tenant("beta"):
        nurse()
    with tenant("acme"):
        erase("nurse:7")
    assert problems() == []
    assert run("outbox_erase", "--again").startswith("0 erasures")
    run("outbox_erase", "--again", "--all")
    assert (Patient.objects.get(pk=ada.pk).name, Nurse.objects.get().integer) == ("Ada", 7)


def test_all_erasures_are_repeated_on_request(topics, repeats):
    ada = patient(ward="1")
    tag = OutboxMessage.objects.get(pk=admit(ada, SHARED).pk).index_tag
    erase(subject(ada))
    Patient.objects.update(ward="1")
    OutboxMessage.objects.update(index_tag=tag)
    assert "--all" in run("outbox_erase", "--again")
    run("outbox_erase", "--again", "--all")
    assert (Patient.objects.get().ward, OutboxMessage.objects.get().index_tag) == ("", "")
    assert repeats == [False, True]


@pytest.mark.parametrize("old", [[entry("s1", "destroyed")], []], ids=["destroyed", "removed"])
def test_a_receiver_can_read_a_restored_row_whose_wrapping_key_is_gone(rings, connect, old):
    ada, seen = patient(), []
    restore = backup()
    erase(subject(ada))
    rings(entry("s2"), *old)
    restore()
    connect(subject_erasing)(lambda **kwargs: seen.append(type(Patient.objects.get().email)))
    run("outbox_erase", "--again")
    assert (seen, problems()) == ([Erased], [])


def test_a_person_who_is_not_in_the_backup_is_not_reported_as_erased():
    restore = backup()
    ada = patient()
    erase(subject(ada))
    restore()
    printed = run("outbox_erase", "--again")
    assert ("is erased" in printed, "Warning" in printed) == (False, True)
    assert is_erased(subject(ada))
    assert "is erased" not in run("outbox_erase", "--again", "--all")
    assert "is erased" not in run("outbox_erase", subject(ada), "--noinput")


def test_a_newcomer_who_gets_an_erased_number_after_the_repetition_is_spared(define, repeats):
    account = define("Account")
    profile = define(
        "Profile",
        account=models.OneToOneField(account, models.CASCADE),
        phone=EncryptedTextField(subject=("user", "account")),
    )
    for pk in (4, 5):
        profile.objects.create(account=account.objects.create(pk=pk), phone="1")
        erase(("user", pk))
    account.objects.filter(pk=5).delete()  # The backup lacks this one.
    SubjectKey.objects.filter(subject="user:5").delete()
    run("outbox_erase", "--again")
    profile.objects.create(account=account.objects.create(pk=5), phone="")
    repeats.clear()

    run("outbox_erase", "--again", "--all")
    assert repeats == [True]  # Only for the number 4, whose row has an erased value.
    erase("user:5")  # The newcomer closes the account.
    assert (repeats, len(journal.entries())) == ([True, False], 3)

    profile.objects.filter(account=4).delete()  # Now nothing shows whose account this is.
    with pytest.raises(CommandError, match="user:4"):
        run("outbox_erase", "--again", "--all")


def test_receivers_do_not_run_for_a_newcomer_who_has_an_erased_persons_number(define, repeats):
    account = define("Account")
    profile = define(
        "Profile",
        account=models.OneToOneField(account, models.CASCADE),
        phone=EncryptedTextField(subject=("user", "account")),
    )
    for pk in (4, 5):
        profile.objects.create(account=account.objects.create(pk=pk), phone="1")
        erase(("user", pk))
    for model in (profile, SubjectKey):  # The backup lacks both, and their numbers are reused.
        model.objects.all().delete()
    repeats.clear()

    assert problems() == ["E086"]
    with pytest.raises(CommandError, match="user:4"):
        run("outbox_erase", "--again")
    run("outbox_erase", "--again", "--all")
    assert (repeats, problems()) == ([], [])
    assert profile.objects.create(account_id=4, phone="2")
    erase("user:5")  # The operator has found that this is the erased person.
    assert (repeats, is_erased("user:5")) == ([False], True)


@on_every_database
def test_the_keys_from_before_changes_of_id_are_named():
    nurse("7")
    for number in ("8", "9"):
        Nurse.objects.update(number=number)
        reencrypt()
    assert "nurse:7, nurse:8" in erase("nurse:9").not_reached[OTHER_KEYS]
    erase("nurse:8")
    assert "nurse:7," in erase("nurse:9").not_reached[OTHER_KEYS]
    erase("nurse:7")
    assert OTHER_KEYS not in erase("nurse:9").not_reached


@pytest.fixture
def restored_tenant(settings, monkeypatch):
    """Return the patient of a tenant that was deleted, and whose own tables are back."""
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"):
        ada = patient(ward="1")
        Visit.objects.create(patient=ada, notes="secret")
        Visit.objects.update(patient=None)
    retire("acme")
    # A second tenant would see the same "own" tables.
    monkeypatch.setattr(OwnTables, "names", lambda self: ["acme"])
    return ada


def reencrypt_in_acme():
    with tenant("acme"):
        for field in subject_fields():
            rotation.reencrypt(SubjectFieldSource(field), rotation.Task())


@on_every_database
def test_the_keys_of_a_restored_tenant_are_kept_until_it_has_its_own(restored_tenant):
    purge = ("outbox_erase", "--deleted-tenant", "acme", "--noinput")
    for words in (purge, (*purge, subject(restored_tenant))):
        with pytest.raises(CommandError, match="outbox_reencrypt"):
            run(*words)
    assert Patient.objects.get().name == "Ada"
    reencrypt_in_acme()
    run(*purge)
    assert (Patient.objects.get().name, Visit.objects.get().notes) == ("Ada", "secret")
    assert SubjectKey.objects.exclude(wrapped="").get().tenant == "acme"


def test_a_restore_does_not_repeat_a_purge_whose_keys_are_in_use_again(restored_tenant):
    restore = backup()
    reencrypt_in_acme()
    run("outbox_erase", "--deleted-tenant", "acme", "--noinput")
    restore()
    with pytest.raises(CommandError, match="outbox_reencrypt"):
        run("outbox_erase", "--again")
    reencrypt_in_acme()
    run("outbox_erase", "--again")
    assert Patient.objects.get().name == "Ada"


def test_the_former_key_is_named_after_the_rows_were_saved_again(restored_tenant):
    with tenant("acme"):
        Patient.objects.get().save()
        assert "--deleted-tenant" in erase(subject(restored_tenant)).not_reached[OTHER_KEYS]


def test_an_erasure_from_before_a_tenants_deletion_holds_after_its_restore(
    restored_tenant, repeats
):
    key = SubjectKey.objects.get()
    SubjectKey.objects.update(wrapped="")
    journal.record(key, addresses.remember("default"))
    assert problems() == ["W100"]
    printed = run("outbox_erase", "--again")
    assert ("Warning" in printed, problems()) == (False, [])
    assert (stored(restored_tenant, "email"), Patient.objects.get().ward) == ("ob1.x", "")
    with tenant("acme"):
        assert is_erased(subject(restored_tenant))
    assert repeats == [True]


def test_values_that_went_to_a_placeholder_are_not_passed_over(define):
    nobody = patient("Nobody", uid=uuid4())
    letter = define(
        "Letter",
        patient=models.ForeignKey(Patient, models.DO_NOTHING, "+", to_field="uid"),
        text=EncryptedTextField(subject=("patient", "patient")),
    )
    letter._meta.get_field("patient").remote_field.on_delete = models.SET(nobody.uid)
    ada, bob = patient("Ada"), patient("Bob")
    own, _ = (letter.objects.create(patient=each, text="secret") for each in (ada, bob))
    letter.objects.update(patient=nobody)

    with pytest.raises(ErasureRefused, match=rf"on_delete.*update\(text=Erased\(\)\).* {own.pk},"):
        erase(subject(ada))
    letter.objects.filter(pk=own.pk).update(text=Erased())
    assert "clinic.Letter.text" not in erase(subject(ada)).not_reached

    reencrypt()  # For example, during a routine rotation.
    assert subject(nobody) in erase(subject(bob)).not_reached["clinic.Letter.text"]


@pytest.mark.usefixtures("destroys_keys")
def test_a_wrapping_key_is_destroyed_only_with_a_complete_dump(rings, tmp_path, monkeypatch):
    def destroy(*options):
        return run("outbox_keys", "destroy", "s1", "--ring", "subjects", "--noinput", *options)

    def dump(name):
        run("outbox_keys", "dump", str(tmp_path / name))
        return tmp_path / name / "keys.json"

    monkeypatch.setattr(rotation, "NOTICED_AFTER", 0)
    monkeypatch.setattr(outbox_keys, "close_old_connections", lambda: None)
    patient("Ada"), patient("Bob")
    rings(entry("s2"), entry("s1", "retired"))
    early = dump("early")
    rewrap()
    good, short, cut, damaged = map(dump, ["good", "short", "cut", "damaged"])
    records = json.loads(good.read_text())
    short.write_text(json.dumps(records[:1]))
    cut.write_text(good.read_text()[:-9])
    records[0]["fields"]["wrapped"] = records[1]["fields"]["wrapped"]
    damaged.write_text(json.dumps(records))
    patient("Cem")  # No backup needs s1 for a later person.

    for wrong in (early, short, cut, damaged, tmp_path / "missing/keys.json"):
        with pytest.raises(CommandError, match="outbox_keys dump"):
            destroy("--dump", str(wrong.parent))
    assert not KeyFingerprint.objects.exclude(destroyed_at=None).exists()
    with pytest.raises(CommandError, match="not empty"):
        dump("good")
    assert "Warning" not in destroy("--dump", str(good.parent))
    assert "--dump" in destroy()
