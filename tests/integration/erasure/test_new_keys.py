"""``outbox_reencrypt --new-keys``, which replaces the persons' keys after a leak."""

import threading
import time

import pytest
from django.core.management import CommandError
from django.db import connection, transaction

from django_outbox.encryption import begin_anew, erase, erasure, is_erased, rotation
from django_outbox.encryption.crypto import SubjectSecret, open_for_subject, subject_key_id
from django_outbox.encryption.erasure.rotation import NewKeys
from django_outbox.encryption.exceptions import DecryptionFailed
from django_outbox.encryption.keys.persons import secret_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.event_types.reading import read_message
from tests.integration.encryption.conftest import entry, stored
from tests.integration.erasure.backups import KEYS, backup, problems
from tests.integration.erasure.columns import names
from tests.integration.erasure.conftest import (
    admit,
    enter_again,
    patient,
    received,
    receiving,
    run,
    subject,
)
from tests.integration.erasure.models import Patient
from tests.support.databases import on_every_database

pytestmark = pytest.mark.usefixtures("clinic", "topics")


@pytest.fixture
def rotate(rings):
    return lambda: rings(entry("s2"), entry("s1", "retired"))


def new_keys(*words):
    return run("outbox_reencrypt", "clinic", "django_outbox_encryption", "--new-keys", *words)


def living():
    return SubjectKey.objects.exclude(wrapped="").count()


@pytest.mark.slow
@on_every_database
def test_the_leaked_key_decrypts_no_field_and_an_erasure_destroys_both(rotate):
    ada, bob = patient("Ada"), patient("Bob")
    leaked = secret_of(SubjectKey.objects.get(subject=subject(ada))).secret
    before = admit(ada)
    rotate()
    new_keys("--dry-run")
    assert living() == 2
    for _ in range(2):
        new_keys("--batch-size", "1")
    assert (living(), names()) == (4, ["Ada", "Bob"])
    assert Patient.objects.get(email="bob@example.com") == bob
    token = stored(ada, "name")
    with pytest.raises(DecryptionFailed):
        open_for_subject(token, SubjectSecret(subject_key_id(token), leaked), "clinic.patient.name")
    messages = [received(before), received(admit(ada))]
    assert [read_message(each).payload["name"] for each in messages] == ["Ada", "Ada"]

    seen = []
    with receiving(erasure.subject_erased, lambda **kwargs: seen.append(kwargs)):
        erase(subject(ada))
    assert (living(), names(), len(seen)) == (2, ["", "Bob"], 1)
    assert [repr(read_message(each).payload["name"]) for each in messages] == ["<erased>"] * 2


@pytest.mark.slow
def test_an_interrupted_run_continues(rotate):
    for name in ("Ada", "Bob", "Cem"):
        patient(name)
    rotate()
    assert NewKeys().step(rotation.Task(limit=1), None).changed == 1
    assert "2 created" in new_keys()
    assert sorted(SubjectKey.objects.values_list("generation", flat=True)) == [0, 0, 0, 1, 1, 1]


def test_the_keyring_must_be_rotated_first():
    patient()
    with pytest.raises(CommandError, match="primary key"):
        new_keys()
    assert living() == 1


@pytest.mark.slow
@pytest.mark.parametrize("backup_has_new_key", [True, False])
@pytest.mark.parametrize("erasure_saw_new_key", [True, False])
def test_an_erasure_is_repeated_whichever_keys_the_backup_has(
    rotate, backup_has_new_key, erasure_saw_new_key
):
    ada = patient()
    rotate()
    without = backup()
    restore = None if backup_has_new_key else backup()
    new_keys()
    restore = restore or backup()
    if erasure_saw_new_key:
        with_new = backup()
    without()
    if erasure_saw_new_key:
        with_new()
    erase(subject(ada))
    restore()
    assert problems() == ["E086"]
    run("outbox_erase", "--again")
    assert (problems(), living(), stored(ada, "name")) == ([], 0, "ob1.x")
    assert begin_anew(subject(ada))
    enter_again(ada)
    run("outbox_erase", "--again")
    assert names() == ["Ada"]


@pytest.mark.slow
def test_a_restored_person_gets_no_new_key(rotate):
    ada = patient()
    restore = backup()
    erase(subject(ada))
    restore()
    rotate()
    with pytest.raises(CommandError):
        new_keys()
    assert living() == 1


@pytest.mark.slow
def test_dumps_with_different_new_keys_can_be_loaded_and_bring_nobody_back(rotate, tmp_path):
    ada, _ = patient("Ada"), patient("Bob")
    rotate()
    restore, dump = backup(), str(tmp_path / "keys.json")
    new_keys()
    run("dumpdata", KEYS, "--output", dump)
    restore()
    new_keys()
    erase(subject(ada))
    for _ in range(2):
        run("loaddata", dump)
    assert (living(), names(), is_erased(subject(ada)), problems()) == (3, ["", "Bob"], True, [])


def test_an_erasure_that_waits_for_a_new_key_destroys_it(rotate):
    if connection.vendor != "postgresql":
        pytest.skip("needs PostgreSQL")
    ada = patient()
    rotate()

    def erase_in_thread():
        try:
            erase(subject(ada))
        finally:
            connection.close()

    thread = threading.Thread(target=erase_in_thread)
    with transaction.atomic(), connection.cursor() as cursor:
        assert NewKeys().step(rotation.Task(), None).changed == 1
        thread.start()
        while thread.is_alive():
            cursor.execute(
                "SELECT 1 FROM pg_locks WHERE NOT granted"
                " AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            )
            if cursor.fetchone():
                break
            time.sleep(0.01)
    thread.join()
    assert (SubjectKey.objects.count(), living()) == (2, 0)
