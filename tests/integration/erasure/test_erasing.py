"""``erase()``, ``outbox_erase`` and the export: what they reach, and what they say they do not."""

import json
from contextlib import suppress
from uuid import uuid4

import pytest
from cryptography.fernet import Fernet
from django.core.management import CommandError
from django.db import transaction
from django.db.models.functions import Now

from django_outbox import Message
from django_outbox.databases.columns import MESSAGE_STATUSES
from django_outbox.encryption import (
    Erased,
    Subject,
    begin_anew,
    erase,
    erasure,
    export_subject,
    is_erased,
    keyring,
)
from django_outbox.encryption.decryptors import EncryptedModelFields
from django_outbox.encryption.erasure.outbox.messages import LeftoverSource
from django_outbox.encryption.erasure.rotation import SubjectFieldSource
from django_outbox.encryption.exceptions import (
    EncryptionSettingsError,
    ErasureRefused,
    InvalidSubject,
    SubjectErased,
)
from django_outbox.encryption.jwe import exported_jwk
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.rotation import Task, reencrypt
from django_outbox.event_types import event_type
from django_outbox.event_types.reading import read_message
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.archive import ArchiveInUse, JsonLinesArchive
from django_outbox.webhooks.outgoing.payloads import body_builder
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import (
    NURSE_VALUES,
    OWN,
    SHARED,
    Admitted,
    admit,
    destroy_key,
    enter_again,
    nurse,
    patient,
    payload_of,
    received,
    run,
    subject,
)
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support.databases import on_every_database
from tests.support.registries import forget_event_type
from tests.support.tenants import HOOK, OWN_TABLES, tenant

pytestmark = pytest.mark.usefixtures("clinic", "topics")


def name_in(row):
    return read_message(received(row)).payload["name"]


@on_every_database
def test_columns_history_and_messages_in_every_state_are_erased():
    ada, bob = patient("Ada"), patient("Bob")
    rows = {ada: [], bob: []}
    for person in (ada, bob):
        Visit.objects.create(patient=person, notes=person.name).save()
        for topic in (OWN, SHARED):
            for status in MESSAGE_STATUSES:
                rows[person].append(admit(person, topic))
                at = Now() if status == Status.PUBLISHED else None
                OutboxMessage.objects.filter(pk=rows[person][-1].pk).update(
                    status=status, published_at=at
                )
    report = erase(subject(ada))
    assert (report.had_key, report.is_journalled) == (True, True)
    assert report.erased == {
        **{f"clinic.Patient.{name}": 1 for name in ("name", "email", "born")},
        "clinic.Visit.notes": 1,
        "clinic.HistoricalVisit.notes": 2,
        "django_outbox.OutboxMessage": 8,
    }
    assert {"headers and ids", "older values", "backups"} < set(report.not_reached)
    assert not {"other mail", "incoming webhooks", "stored responses"} & set(report.not_reached)
    assert list(Patient.objects.filter(email_index=None)) == [ada]
    assert sorted(map(repr, Visit.history.values_list("notes", flat=True))) == [
        *["'Bob'"] * 2,
        *["<erased>"] * 2,
    ]
    assert {repr(name_in(row)) for row in rows[ada]} == {"<erased>"}
    assert {name_in(row) for row in rows[bob]} == {"Bob"}
    assert list(OutboxMessage.objects.filter(index_tag="").order_by("pk")) == rows[ada]
    assert patient("Eve", email="ada@example.com")
    again = erase(subject(ada))
    assert (again.had_key, again.erased) == (False, {})


def test_an_archived_message_is_unreadable(settings, tmp_path):
    ada = patient()
    admit(ada)
    ArchiveInUse("files", JsonLinesArchive(storage="erasures")).keep(OutboxMessage.objects.all())
    OutboxMessage.objects.all().delete()
    line = json.loads(next(tmp_path.rglob("*.jsonl")).read_text())
    archived = Message(
        id=line["message_id"], topic=OWN, body=json.dumps(line["payload"]), source="/"
    )
    assert read_message(archived).payload["name"] == "Ada"
    erase(subject(ada))
    assert isinstance(read_message(archived).payload["name"], Erased)


def test_a_webhook_gets_null_for_an_erased_field():
    ada = patient()
    rows = [admit(ada), admit(ada, SHARED)]
    erase(subject(ada))
    for row in rows:
        data = json.loads(body_builder(["/name"])(received(row)))["data"]
        assert data == {"uid": str(ada.uid), "name": None}


def test_another_service_reads_a_rewritten_event_as_erased(settings):
    ada = patient()
    row = admit(ada, SHARED)
    erase(subject(ada))
    key = json.dumps(exported_jwk(keyring(), SHARED))
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {SHARED: key}}
    message = Message(id=row.message_id, topic=SHARED, body=received(row).body, source="/clinic")
    assert isinstance(read_message(message).payload["name"], Erased)
    forget_event_type(SHARED, 1)
    assert isinstance(read_message(message).payload["name"], Erased)


def test_the_key_of_a_topic_with_persons_keys_is_not_exported():
    assert json.loads(run("outbox_keys", "export", "--topic", SHARED))["kid"] == "a"
    with pytest.raises(CommandError, match="encrypt_with"):
        run("outbox_keys", "export", "--topic", OWN)


def test_values_and_events_from_before_the_subject_are_erased_too():
    ada = patient()
    under_the_ring(ada, "name", "Ada")
    event_type(OWN)(Admitted)
    old = admit(ada)
    event_type(OWN, version=2, subject=("patient", "/uid"))(type("Second", (Admitted,), {}))
    erase(subject(ada))
    assert stored(ada, "name") == "ob1.x"
    assert isinstance(name_in(old), Erased)


@pytest.mark.slow
def test_a_dry_run_and_a_rollback_change_nothing(tmp_path):
    ada = patient()
    row = admit(ada, SHARED)
    planned = erase(subject(ada), dry_run=True)
    assert "clinic.Patient.name: 1" in run("outbox_erase", subject(ada), "--dry-run")
    with suppress(ZeroDivisionError), transaction.atomic():
        assert erase(subject(ada)).erased == planned.erased
        raise ZeroDivisionError
    assert (Patient.objects.get().name, name_in(row)) == ("Ada", "Ada")
    assert not list(tmp_path.rglob("*.json"))


@on_every_database
def test_ids_that_a_database_would_confuse_are_different_persons():
    for number in ("a", "A", "7", "07"):
        nurse(number)
    erase("nurse:a")
    erase(("nurse", 7))
    assert sorted(each.number for each in Nurse.objects.all() if each.text) == ["07", "A"]


def test_an_unknown_person_cannot_be_stored_afterwards():
    uid = uuid4()
    assert not erase(("patient", uid)).had_key
    assert is_erased(("patient", uid))
    with pytest.raises(SubjectErased):
        patient(uid=uid)
    with pytest.raises(InvalidSubject, match="nurse, patient"):
        erase(("patinet", uid))


def test_a_person_who_comes_back_gets_a_new_key():
    ada = patient()
    old = admit(ada)
    assert not begin_anew(subject(ada))
    erase(subject(ada))
    assert begin_anew(subject(ada))
    enter_again(ada)
    assert Patient.objects.get().name == name_in(admit(ada)) == "Ada"
    assert isinstance(name_in(old), Erased)
    assert erase(subject(ada)).had_key
    assert isinstance(Patient.objects.get().name, Erased)


@pytest.mark.slow
@on_every_database
def test_rows_that_were_merged_into_another_person_are_protected():
    ada, bob = patient("Ada"), patient("Bob")
    Visit.objects.create(patient=ada, notes="now Bob's")
    Visit.objects.update(patient=bob)
    with pytest.raises(ErasureRefused, match=r"clinic\.Visit\.notes"):
        erase(subject(ada))
    assert Patient.objects.get(pk=ada.pk).name == "Ada"
    run("outbox_reencrypt", "clinic")
    erase(subject(ada))
    assert Visit.objects.get().notes == "now Bob's"


def test_rows_that_lost_their_person_are_erased():
    ada = patient()
    Visit.objects.create(patient=ada, notes="secret")
    Patient.objects.all().delete()
    assert erase(subject(ada)).erased["clinic.Visit.notes"] == 1


@pytest.mark.slow
@on_every_database
def test_reencrypt_moves_older_values_and_cleans_up_after_a_race(rings):
    ada, bob, cem = patient("Ada"), patient("Bob"), patient("Cem")
    under_the_ring(ada, "name", "Ada")
    under_the_ring(bob, "name", "Bob")
    put_stored(cem, "name", "Cem")
    rows = [admit(bob), admit(bob, SHARED)]
    destroy_key(bob)
    rings(ALLOW_PLAINTEXT=["clinic.patient.name"])
    run("outbox_reencrypt", "clinic", "--dry-run")
    assert stored(cem, "name") == "Cem"
    run("outbox_reencrypt", "clinic", "--batch-size", "2")
    assert [stored(each, "name")[:5] for each in (ada, bob, cem)] == ["ob1.s", "ob1.x", "ob1.s"]
    assert [each.name for each in Patient.objects.order_by("pk")] == ["Ada", "", "Cem"]
    assert list(Patient.objects.filter(email_index=None)) == [bob]
    result = reencrypt(LeftoverSource(), Task(limit=1))
    assert (result.changed, result.left) == (len(rows), 0)
    assert not OutboxMessage.objects.exclude(index_tag="").exists()


def test_a_value_of_another_library_moves_to_the_key_of_its_person(monkeypatch):
    key, ada = Fernet.generate_key(), patient()
    monkeypatch.setattr(Patient._meta.get_field("name"), "previously", (EncryptedModelFields(key),))
    put_stored(ada, "name", Fernet(key).encrypt(b"Ada").decode())
    assert Patient.objects.get().name == "Ada"
    run("outbox_reencrypt", "clinic.patient.name", "--skip-checks")
    assert (stored(ada, "name")[:5], Patient.objects.get().name) == ("ob1.s", "Ada")


@pytest.mark.thorough
def test_the_other_keyrings_can_still_be_rotated(settings):
    ada, bob = patient("Ada"), patient("Bob")
    rows = [admit(person, topic) for person in (ada, bob) for topic in (OWN, SHARED)]
    erase(subject(ada))
    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    for old in ([entry("a", "retired"), entry("i1", "retired")], ["", ""]):
        rotated = {"default": f"{entry('b')} {old[0]}", "index": f"{entry('i2')} {old[1]}"}
        settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**keyrings, **rotated}}
        run("outbox_reencrypt", "--index", "clinic", "django_outbox")
    assert Patient.objects.get(email="bob@example.com") == bob
    assert [repr(name_in(row)) for row in rows] == ["<erased>"] * 2 + ["'Bob'"] * 2


def test_the_erasure_event_is_written_once_in_the_same_transaction(outbox_settings):
    outbox_settings(ERASURE_TOPIC="privacy.erased", REQUIRE_EVENT_TYPES=True)
    ada, seen = patient(), []

    def fail(subject, **kwargs):
        seen.append(subject)
        raise ZeroDivisionError

    erasure.subject_erased.connect(fail)
    try:
        with pytest.raises(ZeroDivisionError):
            erase(subject(ada))
        erasure.subject_erased.disconnect(fail)
        assert (seen, OutboxMessage.objects.count()) == ([Subject("patient", ada.uid)], 0)
        for _ in range(2):
            erase(subject(ada))
    finally:
        forget_event_type("privacy.erased", 1)
    assert OutboxMessage.objects.get().payload == {"kind": "patient", "id": str(ada.uid)}


def test_the_command_asks_first(monkeypatch):
    ada = patient("Lovelace")
    monkeypatch.setattr("builtins.input", lambda prompt: "no")
    for words in ([subject(ada)], [], [subject(ada), "--again"], ["7", "--noinput"]):
        with pytest.raises(CommandError):
            run("outbox_erase", *words)
    assert not is_erased(subject(ada))
    monkeypatch.setattr("builtins.input", lambda prompt: "yes")
    printed = run("outbox_erase", subject(ada))
    assert is_erased(subject(ada))
    assert "backups" in printed
    assert "Lovelace" not in printed


def test_nobody_is_erased_without_a_journal(rings):
    ada = patient()
    rings(ERASURE_JOURNAL=None)
    with pytest.raises(EncryptionSettingsError, match="ERASURE_JOURNAL"):
        erase(subject(ada))
    assert not is_erased(subject(ada))


@pytest.mark.slow
def test_the_same_id_is_another_person_in_another_tenant(settings):
    settings.OUTBOX_TENANTS = HOOK
    ada, nurses, rows = patient(), {}, {}
    for name in ("acme", "beta"):
        with tenant(name):
            nurses[name], rows[name] = nurse(), admit(ada, SHARED)
    under_the_ring(nurses["beta"], "text", "of which tenant?")
    with pytest.raises(CommandError, match="--tenant"):
        run("outbox_erase", "nurse:7", "--noinput")
    run("outbox_erase", subject(ada), "--noinput", "--tenant", "acme")
    with tenant("acme"):
        assert "clinic.Nurse.text" in erase("nurse:7").not_reached
        assert isinstance(name_in(rows["acme"]), Erased)
    with tenant("beta"):
        assert name_in(rows["beta"]) == "Ada"
        assert [row["id"] for row in export_subject("nurse:7")["data"]["clinic.Nurse"]] == [
            nurses["beta"].pk
        ]
    assert [each.integer for each in Nurse.objects.order_by("pk")] == ["", 7]
    run("outbox_reencrypt", "clinic")
    assert stored(nurses["beta"], "text").startswith("ob1.g.")
    assert Patient.objects.get().name == "Ada"
    assert SubjectKey.objects.filter(wrapped="").count() == 2


def test_reencryption_gives_the_persons_of_a_clone_their_own_keys(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"):
        copied = nurse()
    text = Nurse.objects.get().text

    with tenant("beta"):  # The table now stands for beta's copy.
        assert reencrypt(SubjectFieldSource(Nurse._meta.get_field("text")), Task()).left == 0

    key = SubjectKey.objects.get(tenant="beta")
    assert key.id in stored(copied, "text")
    assert Nurse.objects.get().text == text


@on_every_database
def test_the_export_has_everything_of_one_person():
    ada, bob = patient("Lovelace", ward="3"), patient("Robertson")
    for person in (ada, bob):
        Visit.objects.create(patient=person, notes=f"of {person.name}")
        for topic in (OWN, SHARED):
            admit(person, topic)
    printed = run("outbox_export", subject(ada), "--skip-checks")
    data = json.loads(printed)["data"]
    assert data["clinic.Patient"] == [{"id": ada.pk, "ward": "3", **payload_of(ada)}]
    assert [data[name][0]["notes"] for name in ("clinic.Visit", "clinic.HistoricalVisit")] == [
        "of Lovelace"
    ] * 2
    assert [each["payload"] for each in data["django_outbox.OutboxMessage"]] == [
        payload_of(ada)
    ] * 2
    assert "Robertson" not in printed
    erase(subject(ada))
    after = export_subject(subject(ada))
    assert (after["erased"], after["data"]["clinic.Patient"][0]["name"]) == (True, None)
    assert "Lovelace" not in json.dumps(after)
    [row] = export_subject(subject(nurse()))["data"]["clinic.Nurse"]
    assert (row.keys() > NURSE_VALUES.keys(), row["binary"], row["decimal"]) == (
        True,
        "AAE=",
        "1.50",
    )


def test_reencrypt_cleans_up_in_every_shard(settings, database):
    if database.connection.vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    bob = patient("Bob")
    admit(bob, SHARED)
    destroy_key(bob)
    settings.OUTBOX = {**getattr(settings, "OUTBOX", {}), "DATABASES": ["default", "sqlite"]}
    assert list(LeftoverSource().databases()) == ["default", "sqlite"]
    with transaction.atomic(using="sqlite"):
        for model in (SubjectKey, OutboxMessage):
            model.objects.using("sqlite").bulk_create(model.objects.all())
            model.objects.all()._raw_delete("default")
        result = reencrypt(LeftoverSource(), Task(using="sqlite"))
        transaction.set_rollback(True, using="sqlite")
    assert (result.changed, result.left) == (1, 0)
