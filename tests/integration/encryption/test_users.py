"""Users who log in by an encrypted address."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.small_project import SETTINGS, small_project

USER = """
from django.contrib.auth.base_user import AbstractBaseUser, BaseUserManager
from django_outbox.encryption import BlindIndexField, EncryptedEmailField

class Users(BaseUserManager):
    def create_superuser(self, email, password=None):
        return self.create(email=email)

class User(AbstractBaseUser):
    email = EncryptedEmailField()
    email_index = BlindIndexField("email", normalisers=["email"], unique=True)
    objects = Users()
    USERNAME_FIELD = "email"

    def __str__(self):
        return str(self.pk)
"""


@pytest.mark.thorough
def test_createsuperuser_reports_a_duplicate_encrypted_email_as_already_taken(tmp_path: Path):
    with small_project(tmp_path, "sqlite", "crm") as project:
        project.env["APPS"] += ",django.contrib.contenttypes,django.contrib.auth"
        project.write("settings.py", f'{SETTINGS}AUTH_USER_MODEL = "crm.User"\n')
        project.write("crm/models.py", USER)
        create = "$ createsuperuser --noinput --email"
        project.run("$ makemigrations crm", "$ migrate", f"{create} ada@example.com")
        told = project.run(f"{create} Ada@Example.com", fails=True)
        assert "Error: That email is already taken." in told
