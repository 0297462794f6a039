"""The recipe of docs/howto/close-an-account.md runs in a new project, with and without allauth."""

import re
from textwrap import indent

import pytest

from tests.integration.encryption.conftest import entry
from tests.support.pages import DOCS, Reader, section, set_up
from tests.support.small_project import SETTINGS, small_project

PAGE = (DOCS / "howto/close-an-account.md").read_text("utf-8")
EXAMPLES = dict(re.findall(r"python\n# ([^\n]+)\n(.*?)```", PAGE, re.DOTALL))
CHECK_OF_THE_REPORT = re.search(r"```python\n(report = .*?)```", PAGE, re.DOTALL)[1]

BARE = f"{SETTINGS}from pathlib import Path\nBASE_DIR, INSTALLED_APPS = Path(), []\n"
BARE += f"{set_up()}INSTALLED_APPS += ['django_outbox.encryption']\n"
BARE += "OUTBOX_ENCRYPTION['KEYRINGS_FROM_ENV'] = True\n"
SITE = """
import django

INSTALLED_APPS += [
    f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "messages", "sessions")
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [{
    "BACKEND": "django.template.backends.django.DjangoTemplates",
    "APP_DIRS": True,
    "OPTIONS": {"context_processors": [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]},
}]
ROOT_URLCONF, ALLOWED_HOSTS, STATIC_URL = "urls", ["testserver"], "/static/"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
OURS, REAL = "django_outbox.mail.EmailBackend", "django.core.mail.backends.locmem.EmailBackend"
if django.VERSION >= (6, 1):
    MAILERS = {"default": {"BACKEND": OURS, "OPTIONS": {"using": "real"}}, "real": {"BACKEND": REAL}}
else:
    EMAIL_BACKEND, OUTBOX = OURS, {"MAIL": {"BACKEND": REAL}}
"""
ALLAUTH = """
INSTALLED_APPS += ["allauth"]
INSTALLED_APPS += [f"allauth.{app}" for app in ("account", "mfa", "socialaccount", "usersessions")]
MIDDLEWARE += ["allauth.account.middleware.AccountMiddleware"]
AUTHENTICATION_BACKENDS = ["allauth.account.auth_backends.AuthenticationBackend"]
ACCOUNT_LOGIN_METHODS = {"email"}
ACCOUNT_SIGNUP_FIELDS = ["email*", "password1*"]
ACCOUNT_RATE_LIMITS = False
ACCOUNT_ADAPTER = "accounts.adapter.Adapter"
"""
CLOSING = """
```pycon
>>> from django_outbox.encryption import erase
>>> user = User.objects.create_user("ada", "ada@example.com")
>>> report = erase(("user", user.uid))
>>> User.objects.values_list("email", "is_active").get()
(<erased>, False)
```
"""
APP = """
from django.apps import AppConfig

class Accounts(AppConfig):
    name = "accounts"

    def ready(self):
        import accounts.closing
"""
URLS = """
from django.apps import apps
from django.contrib import admin
from django.urls import include, path
from accounts import views

download = getattr(views, "download_with_allauth", views.download)
urlpatterns = [path("admin/", admin.site.urls), path("download/", download), path("close/", views.close)]
if apps.is_installed("allauth"):
    urlpatterns += [path("accounts/", include("allauth.urls"))]
"""
SCENE = """
from django.contrib.admin.models import ADDITION, LogEntry
from django.contrib.auth import get_user_model
from django.contrib.sessions.models import Session
from django.core import mail
from django.core.management import call_command
from django.db import connection
from django.test import Client

from django_outbox.encryption import erase
from django_outbox.mail import find_mail
from django_outbox.models import OutboxMessage

User = get_user_model()
ADA, WORK, BOB = "lovelace@example.com", "lovelace@work.example", "babbage@example.com"
root = User.objects.create_superuser("root")


def places_with(word):
    found = {"sessions" for each in Session.objects.all() if word in str(each.get_decoded()).lower()}
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names():
            cursor.execute(f'SELECT * FROM "{table}"')
            if word in str(cursor.fetchall()).lower():
                found.add(table)
    return found


def is_logged_in(client):
    return client.get("/download/").status_code == 200


def sent():
    mail.outbox = []
    call_command("outbox_relay", "--once", verbosity=0)
    return [(each.subject, *each.to) for each in mail.outbox]


def log_in_admin(*rows):
    for row in rows:
        LogEntry.objects.log_actions(root.pk, [row], ADDITION)


def close_and_look(laptop, phone, bob):
    sent()
    assert find_mail(ADA) and places_with("lovelace")
    assert laptop.post("/close/").status_code == 302
    assert sent() == [("Your account is closed", ADA)]
    assert places_with("lovelace") == set()
    assert not (find_mail(ADA) or find_mail(WORK) or User.objects.filter(email=ADA))
    assert not (is_logged_in(laptop) or is_logged_in(phone))
    assert is_logged_in(bob) and find_mail(BOB) and places_with("babbage")

    operator = Client()
    operator.force_login(root)
    for address, is_found in [(ADA, False), (BOB, True)]:
        search = "/admin/django_outbox/outboxmessage/search/"
        target = operator.post(search, {"text": address})["Location"]
        assert ("unmatched" not in target) is is_found, target
    call_command("outbox_erase", "--again", verbosity=0)
    assert sent() == []
"""
WITH_DJANGO_ALONE = """
from scene import *

ada, bob = [User.objects.create_user(each, each, "secret", last_name=each[:-12]) for each in (ADA, BOB)]
clients = [Client(), Client(), Client()]
for client, user in zip(clients, [ada, ada, bob]):
    assert client.login(username=user.email, password="secret")
    user.email_user("Welcome", "Hello")
log_in_admin(ada, bob)
if not hasattr(ada, "uid"):
    from accounts.models import Profile
    Profile.objects.create(user=ada, phone="555 0100")
assert ADA in clients[0].get("/download/").text

close_and_look(*clients)
ada.refresh_from_db()
assert not Client().login(username=ADA, password="secret")
assert not Client().login(username=ada.username, password="secret")
assert Session.objects.count() == 2  # Those of the other user and the operator.
"""
WITH_ALLAUTH = f"""
from scene import *
from allauth.account.models import EmailAddress
from allauth.account.utils import filter_users_by_email
from allauth.mfa.models import Authenticator
from allauth.socialaccount.models import SocialAccount, SocialToken

laptop, phone, bob = Client(), Client(), Client()
for client, address in [(laptop, ADA), (bob, BOB)]:
    client.post("/accounts/signup/", {{"email": address, "password1": "analytical engine"}})
credentials = {{"login": ADA, "password": "analytical engine"}}
phone.post("/accounts/login/", credentials)
assert is_logged_in(phone)
ada = User.objects.get(email=ADA)
work = EmailAddress.objects.add_email(None, ada, WORK)
mail.send_mail("Confirm", "Hello", None, [WORK])
social = SocialAccount.objects.create(user=ada, provider="x", uid="7", extra_data={{"email": ADA}})
SocialToken.objects.create(account=social, token="lovelace")
Authenticator.objects.create(user=ada, type="webauthn", data={{"name": "Lovelace's key"}})
log_in_admin(ada, work, EmailAddress(pk=99, email=ADA))  # The last one has been deleted.
export = laptop.get("/download/").json()["data"]
assert {{each["email"] for each in export["addresses"]}} == {{ADA, WORK}} and export["logins"]
assert "account.EmailAddress" in erase(("user", ada.uid), dry_run=True).uncovered
assert {{"sessions", "account_emailaddress", "django_admin_log"}} <= places_with("lovelace")
support = Client()
support.force_login(root)
for page in ("account/emailaddress", "socialaccount/socialaccount"):
    assert support.get(f"/admin/{{page}}/", {{"q": "lovelace"}}).status_code == 200

close_and_look(laptop, phone, bob)
assert filter_users_by_email(ADA) == filter_users_by_email(WORK) == []
phone.post("/accounts/login/", credentials)
assert not is_logged_in(phone)
phone.post("/accounts/signup/", {{"email": ADA, "password1": "a new beginning"}})
assert is_logged_in(phone)

user = User.objects.get(email=BOB)
{CHECK_OF_THE_REPORT}
"""


SIGNING_UP = """
from scene import *
from django.db import transaction
from django_outbox import enqueue
from django_outbox.encryption.conf import keyring
from django_outbox.event_types.sealing import decrypt_fields, find_encrypted_fields


def sign_up(address):
    with transaction.atomic():
        user = User.objects.create_user(address[:3], address)
        enqueue("user.signed_up", {"uid": user.uid, "email": user.email})
    return user


def readable():
    rows = list(OutboxMessage.objects.filter(topic="user.signed_up").order_by("pk"))
    for row in rows:
        decrypt_fields(list(find_encrypted_fields(row.payload)), keyring(), row.topic, row.message_id)
    return [row.payload["email"] for row in rows]
"""
WITHOUT_A_SUBJECT = """
from signing_up import *

report = erase(("user", sign_up(ADA).uid))
assert report.uncovered_events == ["user.signed_up"] and readable() == [ADA]
call_command("outbox_erase", f"user:{sign_up(BOB).uid}", "--dry-run")
"""
WITH_A_SUBJECT = f"""
from signing_up import *

call_command("outbox_erase", "--again", "--all", verbosity=0)
user = sign_up("grace@example.com")
assert readable() == ["", BOB, "grace@example.com"]
{CHECK_OF_THE_REPORT}
assert readable() == ["", BOB, ""]
"""


def migrate_a_plain_user_first(project, models):
    project.write("accounts/models.py", models.partition("    first_name")[0])
    project.run("$ makemigrations accounts --skip-checks")
    project.write("accounts/models.py", models)
    project.run("$ makemigrations accounts --skip-checks --name encrypt")
    ending = EXAMPLES["accounts/migrations/0002_encrypt.py, at the end"]
    project.write("accounts/migrations/0002_encrypt.py", project.migrations("accounts")[1] + ending)


def run_site(directory, scene, *, settings, models, closing, views):
    with small_project(directory, "sqlite") as project:
        project.env |= {name: entry(name) for name in re.findall(r"\$ export (\w+)=", PAGE)}
        project.write("settings.py", BARE + EXAMPLES["settings.py"] + SITE + settings)
        if ALLAUTH in settings:
            migrate_a_plain_user_first(project, models)
        files = {"apps": APP, "models": models, "closing": closing, "views": views}
        for name, text in files.items():
            project.write(f"accounts/{name}.py", text)
        project.write("accounts/adapter.py", EXAMPLES["accounts/adapter.py"])
        project.write("urls.py", URLS)
        project.write("scene.py", SCENE)
        project.write("story.py", scene)
        project.run("$ makemigrations accounts", "$ migrate -v 0", "import story")


@pytest.mark.thorough
def test_the_opening_recipe_needs_only_the_set_up(tmp_path):
    reader = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"})
    reader.run(["python", "-m", "django", "startproject", "shop", "."])
    reader.run(["python", "manage.py", "startapp", "accounts"])
    reader.do(section("start.md", "Set up the keys"))
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write(set_up() + EXAMPLES["settings.py"])
    (tmp_path / "accounts/models.py").write_text(EXAMPLES["accounts/models.py"])
    reader.do(PAGE.partition("\n## ")[0] + CLOSING)


@pytest.mark.slow
def test_a_closed_account_cannot_log_in_and_its_address_is_in_no_table(tmp_path):
    run_site(
        tmp_path,
        WITH_DJANGO_ALONE,
        settings="",
        **{name: EXAMPLES[f"accounts/{name}.py"] for name in ("models", "closing", "views")},
    )


@pytest.mark.full
@pytest.mark.slow
def test_a_closed_allauth_account_is_found_in_no_table_and_by_no_lookup(tmp_path):
    run_site(
        tmp_path,
        WITH_ALLAUTH,
        settings=ALLAUTH,
        models=EXAMPLES["accounts/models.py"],
        **{
            name: EXAMPLES[f"accounts/{name}.py"] + EXAMPLES[f"accounts/{name}.py, continued"]
            for name in ("closing", "views")
        },
    )


@pytest.mark.full
@pytest.mark.slow
def test_the_recipe_works_with_djangos_own_user_model(tmp_path):
    blocking = "from django.contrib.auth.hashers import make_password\n"
    blocking += EXAMPLES["accounts/models.py"].rpartition("\n\n")[2]
    clearing = indent(EXAMPLES["accounts/closing.py, with Django's user model"], "    ")
    run_site(
        tmp_path,
        WITH_DJANGO_ALONE,
        settings="del AUTH_USER_MODEL",
        models=EXAMPLES["accounts/models.py, with Django's user model"],
        closing=(EXAMPLES["accounts/closing.py"] + clearing + blocking).replace("uid", "pk"),
        views=EXAMPLES["accounts/views.py"].replace("uid", "pk")
        + EXAMPLES["accounts/views.py, with Django's user model"],
    )


@pytest.mark.full
@pytest.mark.thorough
def test_the_sign_up_event_is_reported_until_it_names_the_user(tmp_path):
    # The page takes the schema from its link, and gives only the decorator.
    linked = (DOCS / "howto/erase-a-person.md").read_text("utf-8")
    events = re.search(r"# crm/events.py\n(.*?)```", linked, re.DOTALL)[1]
    events = re.sub(r"@event_type.*", re.search(r"`(@event_type.*?)`", PAGE)[1], events)
    with small_project(tmp_path, "sqlite") as project:
        project.env |= {name: entry(name) for name in re.findall(r"\$ export (\w+)=", PAGE)}
        project.write("settings.py", BARE + EXAMPLES["settings.py"] + SITE)
        project.write("accounts/models.py", EXAMPLES["accounts/models.py"])
        project.write("accounts/events.py", events.replace(', subject=("user", "/uid")', ""))
        project.write("urls.py", "urlpatterns = []")
        project.write("scene.py", SCENE.replace('root = User.objects.create_superuser("root")', ""))
        project.write("signing_up.py", SIGNING_UP)
        project.write("story.py", WITHOUT_A_SUBJECT)
        printed = project.run("$ makemigrations accounts", "$ migrate -v 0", "import story")
        assert "user.signed_up" in printed

        project.write("accounts/events.py", events)
        project.write("story.py", WITH_A_SUBJECT)
        project.run("import story")
