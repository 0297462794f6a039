"""A column that another library encrypted is not adopted as plaintext."""

from __future__ import annotations

from io import StringIO

import pytest
from cryptography.fernet import Fernet
from django.core import serializers
from django.core.management import CommandError, call_command

from django_outbox.encryption import Undecryptable, stored_values
from django_outbox.encryption.exceptions import PlaintextFound
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import put_stored, stored
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("closed_cursors"),
]

NOTES = "encryptionapp.customer.notes"
TOKEN = Fernet(Fernet.generate_key()).encrypt(b"value").decode()


@pytest.fixture
def row(database, rings):
    row = Customer.objects.create()
    put_stored(row, "notes", TOKEN)
    rings(ALLOW_PLAINTEXT=[NOTES])
    return row


def test_reencrypt_skips_another_librarys_token_and_encrypts_the_plaintext_rows(row):
    plain = Customer.objects.create()
    put_stored(plain, "notes", "gAAAAA is only text")
    errors = StringIO()
    with pytest.raises(CommandError):
        call_command("outbox_reencrypt", NOTES, stdout=StringIO(), stderr=errors)
    assert "ALLOW_FOREIGN_TOKENS" in errors.getvalue()
    assert TOKEN not in errors.getvalue()
    assert stored(row, "notes") == TOKEN
    assert stored(plain, "notes").startswith("ob1.")


def test_another_librarys_token_is_not_read_or_saved_as_plaintext(row, rings):
    with pytest.raises(PlaintextFound) as caught:
        Customer.objects.get()
    assert (caught.value.place, caught.value.pk) == (NOTES, row.pk)
    rings(ALLOW_PLAINTEXT=[NOTES], ON_ERROR="sentinel")
    read = Customer.objects.get()
    assert isinstance(read.notes, Undecryptable)
    read.save()
    assert stored(row, "notes") == TOKEN


def test_loading_a_dump_does_not_encrypt_another_librarys_token_as_plaintext(row):
    with stored_values():
        [loaded] = serializers.deserialize(
            "python", serializers.serialize("python", Customer.objects.all())
        )
        with pytest.raises(PlaintextFound):
            loaded.save()
    assert stored(row, "notes") == TOKEN


def test_allow_foreign_tokens_treats_another_librarys_token_as_plaintext(row, rings):
    rings(ALLOW_PLAINTEXT=[NOTES], ALLOW_FOREIGN_TOKENS=[NOTES])
    assert Customer.objects.get().notes == TOKEN
    call_command("outbox_reencrypt", NOTES, stdout=StringIO())
    rings()
    assert Customer.objects.get().notes == TOKEN


def test_another_librarys_token_can_be_saved_as_a_new_value(row):
    new = Customer.objects.create(notes=TOKEN)
    assert Customer.objects.get(pk=new.pk).notes == TOKEN
