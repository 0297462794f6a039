"""Declare, write and read the encrypted columns of the clinic's models."""

from django_outbox.encryption import EncryptedTextField, keyring
from django_outbox.encryption.crypto import seal
from tests.integration.encryption.conftest import put_stored
from tests.integration.erasure.models import Patient


def text_of(column, kind="member"):
    return EncryptedTextField(subject=(kind, column))


def texts(model):
    return list(model.objects.order_by("pk").values_list("text", flat=True))


def under_the_ring(row, name, text):
    """Store a value as it was stored before its field named a subject."""
    context = row._meta.get_field(name).seal_context
    put_stored(row, name, seal(text.encode(), keyring().primary, context))


def names():
    return [each.name for each in Patient.objects.order_by("pk")]
