from uuid import uuid4

from django.db import models

from django_outbox.encryption import EncryptedEmailField


class Effect(models.Model):
    kind = models.CharField(max_length=20)
    number = models.IntegerField()


class Customer(models.Model):
    uid = models.UUIDField(default=uuid4, unique=True)
    email = EncryptedEmailField(subject=("customer", "uid"))
