"""Models that name subjects. Their app is installed only during the tests of this package."""

from __future__ import annotations

from uuid import uuid4

from django.db import models
from simple_history.models import HistoricalRecords

from django_outbox import encryption
from django_outbox.encryption import BlindIndexField

PATIENT = ("patient", "uid")


class Patient(models.Model):
    uid = models.UUIDField(default=uuid4, unique=True)
    name = encryption.EncryptedCharField(max_length=100, subject=PATIENT)
    email = encryption.EncryptedEmailField(null=True, blank=True, subject=PATIENT)
    email_index = BlindIndexField("email", normalisers="email", unique=True)
    born = encryption.EncryptedDateField(null=True, subject=PATIENT)
    ward = models.CharField(max_length=20, blank=True)

    class Meta:
        app_label = "clinic"


class Visit(models.Model):
    patient = models.ForeignKey(Patient, models.SET_NULL, to_field="uid", null=True)
    notes = encryption.EncryptedTextField(default="", subject=("patient", "patient"))
    history = HistoricalRecords(app="clinic", user_db_constraint=False)

    class Meta:
        app_label = "clinic"


NURSE = {"subject": ("nurse", "number"), "null": True}


class Nurse(models.Model):
    """One field of each remaining type."""

    number = models.CharField(max_length=40)
    text = encryption.EncryptedTextField(**NURSE)
    integer = encryption.EncryptedIntegerField(**NURSE)
    decimal = encryption.EncryptedDecimalField(max_digits=8, decimal_places=2, **NURSE)
    boolean = encryption.EncryptedBooleanField(default=False, subject=("nurse", "number"))
    datetime = encryption.EncryptedDateTimeField(**NURSE)
    json = encryption.EncryptedJSONField(**NURSE)
    binary = encryption.EncryptedBinaryField(**NURSE)

    class Meta:
        app_label = "clinic"
