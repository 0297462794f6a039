"""What cannot be erased safely is refused, and so is a key that a restore has brought back."""

from uuid import uuid4

import pytest
from django.core.files.storage import FileSystemStorage
from django.core.management import CommandError
from django.db import connection, models, transaction
from django.db.migrations import Migration, RunPython
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState
from django.test import TestCase

from django_outbox.consumers import consumer
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import Postpone
from django_outbox.consumers.registry import consumer_named
from django_outbox.durable.worker.failures import failure_in_task
from django_outbox.encryption import (
    EncryptedTextField,
    Erased,
    JournalError,
    begin_anew,
    erase,
    is_erased,
)
from django_outbox.encryption.erasure import restored_keys
from django_outbox.encryption.models import SubjectKey
from django_outbox.event_types.reading import read_message
from tests.integration.erasure.backups import backup
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import (
    OWN,
    SHARED,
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
from tests.support.plans import queries
from tests.support.tenants import HOOK, tenant

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]


def fail(*args, **kwargs):
    raise PermissionError


def test_nobody_is_erased_if_the_journal_cannot_be_written(monkeypatch):
    ada = patient()
    monkeypatch.setattr(FileSystemStorage, "save", fail)
    with pytest.raises(JournalError):
        erase(subject(ada))
    assert Patient.objects.get().name == "Ada"


@on_every_database
@pytest.mark.parametrize("is_new_process", [True, False])
def test_a_restored_key_is_refused_until_the_erasure_is_repeated(is_new_process):
    ada, bob = patient(), patient("Bob")
    message = received(admit(ada))
    restore = backup()
    erase(subject(ada))
    restore()
    if is_new_process:
        restored_keys._listings_by_tenant.clear()
    for use in (ada.refresh_from_db, ada.save, lambda: admit(ada)):
        with pytest.raises(JournalError, match="--again"):
            use()
    consumer(OWN, name="reader")(fail)
    assert isinstance(deliver(consumer_named("reader"), message), Postpone)
    assert is_erased(subject(ada))
    assert queries(lambda: Patient.objects.get(pk=bob.pk).name) == ("Bob", 1)
    run("outbox_erase", "--again")
    assert isinstance(Patient.objects.get(pk=ada.pk).name, Erased)


@on_every_database
def test_a_person_whose_key_the_backup_lacks_is_refused_too():
    ada, bob = patient(), patient("Bob")
    message = received(admit(ada, SHARED))
    for person in (ada, bob):
        for name in ("name", "email"):
            under_the_ring(person, name, getattr(person, name))
    erase(subject(ada))
    SubjectKey.objects.filter(subject=subject(ada)).delete()
    under_the_ring(ada, "name", "Ada")
    names = Patient.objects.values_list("name", flat=True)
    for use in (
        lambda: names.get(pk=ada.pk),
        ada.save,
        lambda: admit(ada),
        lambda: begin_anew(subject(ada)),
    ):
        with pytest.raises(JournalError) as raised:
            use()
        assert "--again" in failure_in_task(raised.value, "default").reason
    assert is_erased(subject(ada))
    assert isinstance(read_message(message).payload["name"], Erased)
    assert names.get(pk=bob.pk) == "Bob"
    assert patient("Cy").name == "Cy"
    run("outbox_erase", "--again")
    assert isinstance(names.get(pk=ada.pk), Erased)
    assert begin_anew(subject(ada))
    enter_again(ada)
    assert names.get(pk=ada.pk) == "Ada"


def test_a_lost_persons_number_is_not_given_out_or_called_erased():
    erase(subject(nurse()))
    for model in (Nurse, SubjectKey):
        model.objects.all().delete()
    for use in (nurse, lambda: is_erased("nurse:7")):
        with pytest.raises(JournalError, match="--again"):
            use()


def test_a_journal_in_memory_does_not_block_the_ids_of_earlier_tests(settings):
    in_memory = {"BACKEND": "django.core.files.storage.InMemoryStorage"}
    settings.STORAGES = {**settings.STORAGES, "erasures": in_memory}
    erase(subject(nurse()))
    for model in (Nurse, SubjectKey):
        model.objects.all().delete()
    assert not is_erased(subject(nurse()))


def test_the_general_limits_are_printed_once_for_all_repeated_erasures():
    persons = [patient(), patient("Bob")]
    restore = backup()
    for person in persons:
        erase(subject(person))
    restore()
    assert run("outbox_erase", "--again").count("other columns:") <= 1


def test_a_data_migration_may_use_a_restored_key():
    ada = patient()
    restore = backup()
    erase(subject(ada))
    restore()
    seen = []
    migration = Migration("0001_read", "clinic")
    migration.operations = [RunPython(lambda *_: seen.append(Patient.objects.get().name))]
    executor = MigrationExecutor(connection)
    executor.record_migration = lambda *_: None
    executor.loader.graph.add_node(("clinic", "0001_read"), migration)
    executor.migrate([("clinic", "0001_read")], state=ProjectState())
    assert seen == ["Ada"]
    with pytest.raises(JournalError):
        Patient.objects.get()


def test_a_query_that_began_before_the_erasure_reads_the_person_as_erased():
    patient("Bob")
    ada = patient()
    names = Patient.objects.order_by("pk").values_list("name", flat=True).iterator()
    assert next(names) == "Bob"
    erase(subject(ada))
    assert isinstance(next(names), Erased)


def test_only_a_process_that_has_never_read_the_journal_needs_it(monkeypatch):
    patient()
    monkeypatch.setattr(FileSystemStorage, "listdir", fail)
    restored_keys.list_again()
    assert Patient.objects.get().name == "Ada"
    restored_keys._listings_by_tenant.clear()
    with pytest.raises(JournalError):
        Patient.objects.get()


def test_a_test_case_may_roll_its_erasure_back():
    ada = patient()
    atomics = TestCase._enter_atomics()
    try:
        with transaction.atomic():
            with TestCase.captureOnCommitCallbacks(execute=True):
                report = erase(subject(ada))
            transaction.set_rollback(True)
        assert report.is_journalled
        assert Patient.objects.get().name == "Ada"
    finally:
        TestCase._rollback_atomics(atomics)


@pytest.mark.parametrize("option", ["--noinput", "--dry-run"])
def test_the_command_refuses_an_unknown_id_but_the_function_blocks_it(option):
    unknown = f"patient:{uuid4()}"
    with pytest.raises(CommandError, match="NOT found"):
        run("outbox_erase", unknown, option)
    assert not SubjectKey.objects.exists()
    erase(unknown)
    assert is_erased(unknown)


def test_the_command_refuses_a_person_of_another_tenant(settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        ada = patient()
    with pytest.raises(CommandError, match="NOT found"):
        run("outbox_erase", subject(ada), "--tenant", "beta", "--noinput")
    assert "is erased" in run("outbox_erase", subject(ada), "--tenant", "acme", "--noinput")


@on_every_database
@pytest.mark.parametrize("kind", ["value", "function"])
def test_the_rows_of_a_deleted_person_keep_their_key_beside_a_placeholder(define, kind):
    nobody = patient("Nobody")
    on_delete = models.SET(nobody.uid if kind == "value" else lambda: nobody)
    letter = define(
        "Letter",
        patient=models.ForeignKey(Patient, on_delete, "+", to_field="uid"),
        text=EncryptedTextField(subject=("patient", "patient")),
    )
    ada, bob, cem = patient(), patient("Bob"), patient("Cem")
    for each in (ada, ada, bob, nobody):
        letter.objects.create(patient=each, text=each.name)
    letter.objects.filter(patient=bob).update(patient=cem)  # A merge.
    ada.delete()
    bob.delete()
    letter.objects.earliest("pk").save()
    run("outbox_reencrypt")
    erase(subject(ada))
    erase(subject(bob))
    texts = letter.objects.order_by("pk").values_list("text", flat=True)
    assert list(map(repr, texts)) == ["<erased>", "<erased>", "'Bob'", "'Nobody'"]
