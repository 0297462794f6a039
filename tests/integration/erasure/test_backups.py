"""Erasures and backups: the journal, a restore, and destroying the key that wrapped a person's key."""

import shutil
from contextlib import suppress

import pytest
from django.core.management import CommandError
from django.db import connection

from django_outbox.encryption import Erased, begin_anew, erase, is_erased, keyring, rotation
from django_outbox.encryption.crypto import SubjectSecret, open_for_subject, open_stored, parse
from django_outbox.encryption.erasure import subject_erased
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.erasure.rotation import pending_erasures
from django_outbox.encryption.exceptions import (
    EncryptionError,
    KeyDestroyed,
    UnknownKey,
)
from django_outbox.encryption.keys.persons import WRAPPING_CONTEXT
from django_outbox.encryption.models import SubjectKey
from django_outbox.event_types.reading import read_message
from django_outbox.models import OutboxMessage
from tests.integration.encryption.conftest import destroys_keys, entry, stored
from tests.integration.erasure.backups import KEYS, backup, problems, rewrap
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import (
    NURSE_VALUES,
    admit,
    enter_again,
    nurse,
    patient,
    received,
    run,
    subject,
)
from tests.integration.erasure.models import Nurse, Patient
from tests.support.databases import on_every_database
from tests.support.tenants import HOOK, OWN_TABLES, SharedTables, retire, tenant

__all__ = ["destroys_keys"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]


def pending():
    return {each.subject: each.waits_for for each in pending_erasures(keyring("subjects"))}


@on_every_database
@pytest.mark.thorough
def test_after_the_wrapping_key_is_destroyed_a_dump_opens_only_for_the_other_person(
    rings, tmp_path, destroys_keys
):
    ada, bob = patient("Ada"), patient("Bob")
    rows = [admit(ada), admit(bob)]
    restore = backup()
    erase(subject(ada))

    rings(entry("s2"), entry("s1", "retired"))
    run("outbox_reencrypt", "django_outbox_encryption")
    assert pending() == {subject(ada): ["s1"]}
    rotation.destroy("subjects", "s1", lambda seconds: None)
    rings(entry("s2"), entry("s1", "destroyed"))
    assert pending() == {}
    run("dumpdata", KEYS, "--output", str(tmp_path / "keys.json"))

    restore()
    wrapped = list(SubjectKey.objects.values_list("wrapped", flat=True))
    tokens = [stored(each, "name") for each in (ada, bob)]
    assert all(wrapped)
    assert all(token.startswith("ob1.s.") for token in tokens)
    with pytest.raises(KeyDestroyed):  # This is the cost: the dump alone opens for nobody.
        Patient.objects.get(pk=bob.pk)
    run("loaddata", str(tmp_path / "keys.json"))
    assert [repr(each.name) for each in Patient.objects.order_by("pk")] == ["<erased>", "'Bob'"]
    assert [repr(read_message(received(row)).payload["name"]) for row in rows] == [
        "<erased>",
        "'Bob'",
    ]
    assert list(Patient.objects.filter(email_index=None)) == [ada]

    # Ignore the mark of the erasure, and try every remaining key on everything that was stored.
    remaining = [keyring(name) for name in ("default", "index", "subjects")]
    secrets = [key.secret for ring in remaining for key in ring.active]
    for text in [*wrapped, *SubjectKey.objects.values_list("wrapped", flat=True)]:
        for ring in remaining:
            with suppress(EncryptionError):
                secrets.append(open_stored(text, ring, WRAPPING_CONTEXT))
    readable = set()
    for token in tokens:
        for secret in secrets:
            with suppress(EncryptionError):
                key = SubjectSecret(parse(token).kid, secret)
                readable.add(open_for_subject(token, key, "clinic.patient.name"))
    assert readable == {b"Bob"}


@on_every_database
def test_a_check_fails_after_a_restore_until_the_journal_is_applied(rings):
    ada, bob = patient("Ada"), patient("Bob")
    admit(ada)
    restore = backup()
    cem = patient("Cem")
    erase(subject(cem))
    rings(entry("s2"), entry("s1", "retired"))
    rewrap()
    erase(subject(ada))
    assert problems() == []
    restore()
    assert problems() == ["E086"]
    assert list(rewrap().failures) == [SubjectKey.objects.get(subject=subject(ada)).pk]
    run("outbox_erase", "--again", "--dry-run")
    assert problems() == ["E086"]
    run("outbox_erase", "--again")
    assert problems() == []
    assert (stored(ada, "email"), Patient.objects.get(email="bob@example.com")) == ("ob1.x", bob)
    assert OutboxMessage.objects.get().index_tag == ""
    assert is_erased(subject(cem))
    assert pending() == {subject(cem): ["s1"], subject(ada): ["s1", "s2"]}


def restore_without_a_key(person, name):
    """Leave the person as a backup from before the subject was declared has them."""
    SubjectKey.objects.all().delete()
    under_the_ring(person, name, "Ada")


@on_every_database
def test_the_check_fails_for_restored_values_from_before_the_subject():
    ada = patient()
    erase(subject(ada))
    restore_without_a_key(ada, "name")
    assert problems() == ["E086"]
    run("outbox_erase", "--again")
    assert (problems(), stored(ada, "name")) == ([], "ob1.x")


def test_loading_the_keys_erases_restored_values_from_before_the_subject(tmp_path):
    ada = patient()
    erase(subject(ada))
    run("dumpdata", KEYS, "--output", str(tmp_path / "keys.json"))
    restore_without_a_key(ada, "name")
    run("loaddata", str(tmp_path / "keys.json"))
    assert (problems(), stored(ada, "name")) == ([], "ob1.x")


def test_loading_the_keys_spares_a_person_who_came_back(tmp_path):
    ada = patient()
    erase(subject(ada))
    begin_anew(subject(ada))
    enter_again(ada)
    run("dumpdata", KEYS, "--output", str(tmp_path / "keys.json"))
    SubjectKey.objects.all().delete()
    run("loaddata", str(tmp_path / "keys.json"))
    assert Patient.objects.get().name == "Ada"


@on_every_database
def test_a_person_who_was_stored_again_after_a_restore_is_erased():
    ada = patient()
    erase(subject(ada))
    SubjectKey.objects.all().delete()
    with erasing():  # As a data migration may.
        ada.save()
    assert problems() == ["E086"]
    run("outbox_erase", "--again")
    assert (problems(), stored(ada, "name"), is_erased(subject(ada))) == ([], "ob1.x", True)


def test_a_number_that_is_in_use_again_after_a_restore_is_reported_and_not_erased(tmp_path):
    erase(subject(nurse()))
    for model in (Nurse, SubjectKey):
        model.objects.all().delete()
    with erasing():
        nurse()
    assert problems() == ["E086"]
    with pytest.raises(CommandError, match="nurse:7"):
        run("outbox_erase", "--again")
    run("dumpdata", KEYS, "--output", str(tmp_path / "keys.json"))
    SubjectKey.objects.all().delete()
    run("loaddata", str(tmp_path / "keys.json"))
    assert (problems(), Nurse.objects.get().integer) == ([], 7)


def test_the_journal_spares_a_person_who_came_back():
    ada = patient()
    old = SubjectKey.objects.get()
    erase(subject(ada))
    begin_anew(subject(ada))
    enter_again(ada)
    enter_again(old)  # As if only this row had been restored.
    run("outbox_erase", "--again")
    assert (problems(), Patient.objects.get().name) == ([], "Ada")


def test_the_journal_is_applied_in_every_tenant(settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        nurse()
        old = SubjectKey.objects.get()
        erase("nurse:7")
    with tenant("beta"):
        nurse()
    old.save()
    assert problems() == ["E086"]
    run("outbox_erase", "--again")
    assert [each.integer for each in Nurse.objects.order_by("pk")] == ["", 7]
    assert problems() == []


def test_a_new_tenant_with_its_own_keys_inherits_no_erasure(settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        nurse()
        old = SubjectKey.objects.get()
        erase("nurse:7")

    def drop_its_tables():
        Nurse.objects.all().delete()
        SubjectKey.objects.all()._raw_delete("default")

    drop_its_tables()
    retire("acme")
    with tenant("acme"):
        nurse()
    assert problems() == []
    run("outbox_erase", "--again")
    assert Nurse.objects.get().integer == 7

    drop_its_tables()
    old.save()  # The deletion was a mistake, and a backup undoes it.
    assert problems() == ["E086"]


def test_a_deleted_tenants_erasure_is_repeated_but_not_announced(settings, monkeypatch):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        nurse()
        old = SubjectKey.objects.get()
        erase("nurse:7")
    old.save()
    monkeypatch.setattr(SharedTables, "names", lambda self: ["beta"])
    announced = []

    def receiver(subject, **kwargs):
        announced.append(subject)

    subject_erased.connect(receiver)
    try:
        run("outbox_erase", "--again")
    finally:
        subject_erased.disconnect(receiver)

    assert (SubjectKey.objects.get().wrapped, announced) == ("", [])


def test_a_dump_from_before_a_tenants_deletion_does_not_hide_its_keys(settings, tmp_path):
    settings.OUTBOX_TENANTS, dump = HOOK, str(tmp_path / "keys.json")
    with tenant("acme"):
        nurse()
    run("dumpdata", KEYS, "--output", dump)
    retire("acme")
    run("loaddata", dump)
    run("outbox_erase", "--deleted-tenant", "acme", "--noinput")
    assert SubjectKey.objects.get().wrapped == ""


def test_a_deleted_tenant_is_restored_with_a_newer_dump(settings, rings, tmp_path):
    settings.OUTBOX_TENANTS, dump = HOOK, str(tmp_path / "keys.json")
    with tenant("acme"):
        nurse()
    restore = backup()
    rings(entry("s2"), entry("s1", "retired"))
    retire("acme")
    run("dumpdata", KEYS, "--output", dump)
    rings(entry("s2"), entry("s1", "destroyed"))
    restore()
    run("loaddata", dump)
    with tenant("acme"):
        Nurse.objects.get().save()
        assert Nurse.objects.get().integer == 7
        assert erase("nurse:7").had_key
    assert list(SubjectKey.objects.values_list("tenant", "wrapped")) == [("acme", "")]


def test_an_erasure_in_a_renamed_tenant_names_the_key_that_it_leaves(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"):
        nurse()
    retire("acme")
    with tenant("beta"):
        assert "nurse:7 of the tenant acme (retired " in erase("nurse:7").not_reached["other keys"]


def test_an_erasure_that_missed_the_journal_is_reported_and_added(tmp_path, connect):
    ada = patient()

    @connect(subject_erased)
    def break_the_journal(**kwargs):
        shutil.rmtree(tmp_path / "journal")
        (tmp_path / "journal").write_text("not a directory")

    with pytest.raises(CommandError, match="--again"):
        run("outbox_erase", subject(ada), "--noinput")
    assert (is_erased(subject(ada)), problems()) == (True, ["E087"])
    (tmp_path / "journal").unlink()
    assert problems() == ["W089"]
    run("outbox_erase", "--again")
    assert problems() == []
    shutil.rmtree(tmp_path / "journal")
    rewrap()
    assert problems() == []


@on_every_database
def test_wrapping_a_key_again_cannot_undo_an_erasure(rings):
    ada = patient()
    rings(entry("s2"), entry("s1", "retired"))

    def erase_first(execute, sql, *args):
        if sql.startswith("UPDATE") and "batch" in sql:
            erase(subject(ada))
        return execute(sql, *args)

    with connection.execute_wrapper(erase_first):
        assert rewrap().raced == 1
    assert SubjectKey.objects.get().wrapped == ""


def test_a_key_that_still_wraps_a_persons_key_is_not_destroyed(rings):
    patient()
    rings(entry("s2"), entry("s1", "retired"))
    with pytest.raises(CommandError, match=r"subjectkey\.wrapped 1"):
        run("outbox_keys", "destroy", "s1", "--ring", "subjects", "--noinput")


def test_destroying_a_wrapping_key_asks_first(rings, monkeypatch):
    rings(entry("s2"), entry("s1", "retired"))
    prompts = []
    monkeypatch.setattr("builtins.input", lambda prompt: prompts.append(prompt) or "no")
    with pytest.raises(CommandError, match="--noinput"):
        run("outbox_keys", "destroy", "s1", "--ring", "subjects")
    assert "SubjectKey" in prompts[0]


def test_a_fixture_needs_the_keys_and_cannot_bring_a_person_back(tmp_path):
    ada, bob = patient("Ada"), patient("Bob")
    files = {name: str(tmp_path / f"{name}.json") for name in ("rows", "keys", "clear")}
    run("dumpdata", "clinic.Patient", "--output", files["rows"])
    run("dumpdata", "clinic.Patient", "--plaintext", "--output", files["clear"])
    run("dumpdata", KEYS, "--output", files["keys"])
    for model in (Patient, SubjectKey):
        model.objects.all().delete()
    with pytest.raises(UnknownKey):
        run("loaddata", files["rows"])
    assert not Patient.objects.exists()
    run("loaddata", files["rows"], files["keys"])
    run("loaddata", files["clear"])
    assert stored(ada, "name").startswith("ob1.s.")
    erase(subject(ada))
    run("loaddata", files["keys"], files["rows"])
    assert (stored(ada, "email"), Patient.objects.get(pk=bob.pk).name) == ("ob1.x", "Bob")
    with pytest.raises(EncryptionError):
        run("loaddata", files["clear"])


@pytest.mark.parametrize("options", [[], ["--plaintext"]])
def test_erased_values_of_every_type_survive_a_fixture(tmp_path, options):
    erase(subject(nurse()))
    run("dumpdata", "clinic.Nurse", *options, "--output", str(tmp_path / "rows.json"))
    Nurse.objects.all().delete()
    run("loaddata", *options, str(tmp_path / "rows.json"))
    assert {type(value) for value in Nurse.objects.values_list(*NURSE_VALUES).get()} == {Erased}
