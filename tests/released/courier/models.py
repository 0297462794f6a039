from django.db import models

from django_outbox.encryption import BlindIndexField, EncryptedEmailField


class Recipient(models.Model):
    email = EncryptedEmailField()
    email_index = BlindIndexField("email", normalisers=["email"], unique=True)
