"""A person's value of a former context keeps that person's key when it is converted."""

import pytest

from django_outbox.encryption import crypto, erase
from django_outbox.encryption.keys.persons import secret_by_id
from tests.integration.encryption.conftest import put_stored, stored
from tests.integration.erasure.conftest import destroy_key, patient, run, subject
from tests.integration.erasure.models import Patient

pytestmark = pytest.mark.usefixtures("clinic")


def test_a_converted_value_can_be_erased_and_an_erased_one_stays_erased():
    ada, bob = patient("Ada"), patient("Bob")
    key_ids = [crypto.subject_key_id(stored(row, "name")) for row in (ada, bob)]
    for row, key_id in zip((ada, bob), key_ids, strict=True):
        put_stored(row, "name", crypto.seal_for_subject(b"Old", secret_by_id(key_id), "old"))
    destroy_key(bob)
    run("outbox_reencrypt", "clinic.patient.name", "--from-context=old", "--database=default")
    assert Patient.objects.get(pk=ada.pk).name == "Old"
    assert crypto.subject_key_id(stored(ada, "name")) == key_ids[0]
    assert stored(bob, "name") == crypto.ERASED
    erase(subject(ada))
    assert stored(ada, "name") == crypto.ERASED
