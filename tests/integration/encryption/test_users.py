"""Users who log in by an encrypted address."""

from __future__ import annotations

from pathlib import Path

import pytest

from django_outbox.operations.audit import user_name
from tests.encryptionapp.models import Customer
from tests.support.small_project import SETTINGS, small_project

USER = """
from django.contrib.auth.base_user import AbstractBaseUser, BaseUserManager
from django.db import models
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

class Note(models.Model):
    author = models.ForeignKey(User, models.CASCADE, null=True)

class Team(models.Model):
    members = models.ManyToManyField(User)
"""
DUMPS = """
from django.core.management import CommandError, call_command
from crm.models import Note, Team, User

def is_refused(*arguments):
    try:
        call_command("dumpdata", *arguments, output="dump.json")
    except CommandError as error:
        assert "crm.User" in str(error) and "--plaintext" in str(error), error
        return True
    call_command("loaddata", "dump.json")
    return False

user = User.objects.create(email="ada@example.com")
anonymous = Note.objects.create()
assert is_refused("--natural-primary")
assert is_refused("crm.User", "--natural-primary", "--format=xml")
assert not is_refused("--natural-primary", "--exclude=crm.User")
assert not is_refused("crm", "--natural-foreign")

Note.objects.create(author=user)
Team.objects.create().members.add(user)
assert is_refused("crm.Note", "--natural-foreign", "--format=xml")
assert is_refused("crm.Team", "--natural-foreign")
assert not is_refused("crm.Note", "--natural-foreign", f"--pks={anonymous.pk}")
assert not is_refused("crm")
assert not is_refused("crm", "--natural-primary", "--natural-foreign", "--plaintext")

User.natural_key = lambda user: (f"user:{user.email}",)
assert is_refused("crm.Note", "--natural-foreign")
"""
PAUSE = """
import logging
from django.db import connection
from django.test import Client
from crm.models import User
from django_outbox.models import AuditEntry

logging.basicConfig(level="INFO")
User.is_staff = True
User.has_perm = User.has_module_perms = lambda *arguments: True
client = Client()
client.force_login(User.objects.create(pk=7, email="ada@example.com"))
client.post("/django_outbox/pause/new/", {"kind": "topic", "name": "a.b", "reason": "why"})
assert AuditEntry.objects.get().actor == "user 7"
print(*connection.connection.iterdump())
"""
ADMIN = """
AUTH_USER_MODEL = "crm.User"
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "urls"
INSTALLED_APPS += ["django_outbox"]
INSTALLED_APPS += [f"django.contrib.{app}" for app in "admin auth contenttypes sessions messages".split()]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("", admin.site.urls)]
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


@pytest.mark.thorough
def test_dumpdata_refuses_only_the_natural_keys_that_could_not_be_loaded(tmp_path: Path):
    with small_project(tmp_path, "sqlite", "crm") as project:
        project.env["APPS"] += ",django.contrib.contenttypes,django.contrib.auth"
        project.write("settings.py", f'{SETTINGS}AUTH_USER_MODEL = "crm.User"\n')
        project.write("crm/models.py", USER)
        project.run("$ makemigrations crm", "$ migrate", DUMPS)


@pytest.mark.thorough
def test_an_action_in_the_admin_copies_the_login_into_no_table_and_no_log(tmp_path: Path):
    with small_project(tmp_path, "sqlite", "crm") as project:
        project.write("settings.py", SETTINGS + ADMIN)
        project.write("urls.py", URLS)
        project.write("crm/models.py", USER)
        printed = project.run(
            "$ makemigrations crm --skip-checks", "$ migrate --skip-checks", PAUSE
        )
    assert "by user 7" in printed
    assert "ada@example.com" not in printed


@pytest.mark.parametrize(
    ("field", "returned", "name"),
    [("name", "name", "ada"), ("tax_id", "tax_id", "user 7"), ("name", "tax_id", "user 7")],
)
def test_only_a_login_from_a_plain_column_names_the_user(field, returned, name):
    user = Customer(pk=7, name="ada", tax_id="12")
    user.USERNAME_FIELD = field
    user.get_username = lambda: getattr(user, returned)
    assert user_name(user) == name
