"""Going back to plaintext revives nobody who was erased."""

import pytest
from django.core.management import CommandError
from django.db import transaction

from django_outbox.encryption import erase
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.row_writer import RowWriter
from tests.integration.encryption.conftest import put_stored, stored
from tests.integration.erasure.columns import under_the_ring
from tests.integration.erasure.conftest import destroy_key, nurse, patient, run, subject
from tests.integration.erasure.models import Patient

pytestmark = pytest.mark.usefixtures("clinic")

COLUMNS = [f"clinic.patient.{name}" for name in ("name", "email", "born")]


def decrypt():
    return run("outbox_decrypt", "clinic", "--database=default")


def test_erased_values_become_empty_and_stay_so(rings):
    ada, bob, cem = patient("Ada"), patient("Bob"), patient("Cem")
    erase(subject(bob))
    under_the_ring(cem, "name", "Cem")
    destroy_key(cem)
    rings(WRITE_PLAINTEXT=COLUMNS)
    decrypt()
    for row in Patient.objects.all():
        row.save()
    with pytest.raises(SubjectErased), transaction.atomic():
        bob.save()
    assert [stored(each, "name") for each in (ada, bob, cem)] == ["Ada", "", ""]
    assert [stored(each, "born") for each in (ada, bob, cem)] == ["1990-05-17", None, None]
    erase(subject(ada))
    assert stored(ada, "name") == "ob1.x"


def test_an_erasure_between_the_read_and_the_write_wins(rings, monkeypatch):
    ada, write = patient(), RowWriter.write
    rings(WRITE_PLAINTEXT=COLUMNS)

    def after_an_erasure(writer):
        monkeypatch.setattr(RowWriter, "write", write)
        erase(subject(ada))
        write(writer)

    monkeypatch.setattr(RowWriter, "write", after_an_erasure)
    decrypt()
    assert stored(ada, "name") == ""


def test_nothing_is_decrypted_while_a_restore_has_undone_an_erasure(rings):
    ada = patient()
    key, token = SubjectKey.objects.values("wrapped", "erased_at").get(), stored(ada, "name")
    erase(subject(ada))
    SubjectKey.objects.update(**key)
    put_stored(ada, "name", token)
    rings(WRITE_PLAINTEXT=COLUMNS)
    with pytest.raises(CommandError, match="outbox_erase --again"):
        decrypt()
    assert stored(ada, "name") == token


def test_no_value_is_invented_for_an_erased_field_that_cannot_be_empty(rings):
    erase(subject(nurse()))
    rings(WRITE_PLAINTEXT=["clinic.nurse.boolean"])
    with pytest.raises(CommandError, match="1 value is left"):
        decrypt()


@pytest.mark.parametrize("added", [" Lovelace", "x"])
def test_a_damaged_token_of_a_person_is_reported(rings, added):
    ada = patient()
    put_stored(ada, "name", stored(ada, "name") + added)
    rings(ALLOW_PLAINTEXT=COLUMNS)
    with pytest.raises(CommandError, match="1 value is left"):
        run("outbox_reencrypt", "clinic.patient", "--database=default")
