"""Each row and recipe of docs/howto/other-packages.md holds in a project that has the package."""

import re

import pytest

from tests.integration.encryption.conftest import entry
from tests.support.databases import on_postgresql
from tests.support.pages import DOCS
from tests.support.redis_server import redis_server
from tests.support.small_project import SETTINGS, small_project

__all__ = ["redis_server"]

pytestmark = pytest.mark.thorough

PAGE = (DOCS / "howto/other-packages.md").read_text("utf-8")
EXAMPLES = dict(re.findall(r"python\n# ([^\n]+)\n(.*?)```", PAGE, re.DOTALL))
CUSTOMER = EXAMPLES["crm/models.py"]
DJANGO = ["django.contrib.auth", "django.contrib.contenttypes"]
SITE = f"""{SETTINGS}
OUTBOX_ENCRYPTION["KEYRINGS"]["subjects"] = {entry("s")!r}
OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] = "erasures"
STORAGES = {{"erasures": {{"BACKEND": "django.core.files.storage.InMemoryStorage"}}}}
TEMPLATES = [{{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}}]
"""
SCENE = """
from datetime import date

from django.core import checks
from django.db import connection
from django.test import RequestFactory

from crm.models import *
from django_outbox.encryption import Erased, erase

TAX_ID, BORN = "123-45-6789", date(1815, 12, 10)


def tables_with(text):
    found = set()
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names():
            cursor.execute(f'SELECT * FROM "{table}"')
            if text in str(cursor.fetchall()):
                found.add(table)
    return found


def errors(number):
    found = [m for m in checks.run_checks() if m.id == f"django_outbox_encryption.{number}"]
    assert all(each.is_serious() for each in found)
    return [each.msg for each in found]


def refused(number, package):
    found = [each for each in errors(number) if each.startswith(package)]
    return {next(word for word in each.split() if "." in word) for each in found}
"""


def run(project, story, *commands):
    project.write("scene.py", SCENE)
    project.write("story.py", f"from scene import *\n{story}")
    return project.run(*commands, "import story")


MIGRATE = ("$ makemigrations crm -v 0", "$ migrate -v 0")
MIGRATE_UNCHECKED = tuple(f"{command} --skip-checks" for command in MIGRATE)

# Packages that only read and write the values.

EVERY_TYPE = """
from django_outbox import encryption as e

class Record(models.Model):
    char = e.EncryptedCharField(max_length=5)
    char_index = BlindIndexField("char")
    text = e.EncryptedTextField()
    email = e.EncryptedEmailField()
    integer = e.EncryptedIntegerField()
    decimal = e.EncryptedDecimalField(max_digits=5, decimal_places=2)
    boolean = e.EncryptedBooleanField()
    day = e.EncryptedDateField()
    time = e.EncryptedDateTimeField()
    json = e.EncryptedJSONField()

class Blob(models.Model):
    data = e.EncryptedBinaryField()
"""
GRAPHENE_TYPES = """
from graphene_django import DjangoObjectType

from crm.models import Customer
from django_outbox.encryption import Erased


class CustomerType(DjangoObjectType):
    class Meta:
        model = Customer
        fields = "__all__"

    def resolve_born(customer, info):
        return None if isinstance(customer.born, Erased) else customer.born
"""
TABLES = """
import django_tables2 as tables

from crm.models import Customer


class CustomerTable(tables.Table):
    tax_id = tables.Column(orderable=False)
    born = tables.DateColumn(orderable=False)

    class Meta:
        model = Customer
        exclude = ["tax_id_index"]
"""
READERS = """
from datetime import UTC, datetime
from decimal import Decimal

VALUES = {
    "char": "abc", "text": "x", "email": "a@example.com", "integer": 7, "decimal": Decimal("1.50"),
    "boolean": False, "day": BORN, "time": datetime(2026, 1, 2, 3, 4, tzinfo=UTC), "json": {"a": [1]},
}
AS_JSON = {**VALUES, "decimal": "1.50", "day": "1815-12-10", "time": "2026-01-02T03:04:00+00:00"}

# model-bakery
from django.test import override_settings
from model_bakery import baker

for made in (baker.make(Record), baker.make(Record, _fill_optional=True)):
    assert Record.objects.get(char=made.char) == made and len(made.char) == 5 and "@" in made.email
    made.refresh_from_db()
    assert all(type(getattr(made, name)) is type(value) for name, value in VALUES.items())
assert baker.make(Blob).data and len(baker.make(Customer, _quantity=2, _bulk_create=True)) == 2
with override_settings(BAKER_CUSTOM_FIELDS_GEN={"django_outbox.encryption.EncryptedCharField": lambda: "own"}):
    assert baker.make(Record).char == "own"
Record.objects.all().delete(), Customer.objects.all().delete()

# factory_boy
import factory

class CustomerFactory(factory.django.DjangoModelFactory):
    class Meta:
        model, django_get_or_create = Customer, ["tax_id"]
    tax_id, born = factory.Faker("ssn"), BORN

ada, gone = CustomerFactory(tax_id=TAX_ID), CustomerFactory()
assert CustomerFactory(tax_id=TAX_ID) == ada != gone
erase(("customer", gone.uid))
record, customers = Record.objects.create(**VALUES), Customer.objects.order_by("pk")
QUERY = "{ record { %s } customers { taxId born } }" % " ".join(VALUES)
CUSTOMERS = [{"taxId": TAX_ID, "born": "1815-12-10"}, {"taxId": "", "born": None}]

# graphene-django
import graphene
from graphene_django import DjangoObjectType
from graphene_django.converter import convert_django_field
from crm.graphene_types import CustomerType

class RecordType(DjangoObjectType):
    class Meta:
        model, fields = Record, "__all__"

class Query(graphene.ObjectType):
    record = graphene.Field(RecordType, resolver=lambda *_: Record.objects.get())
    customers = graphene.List(CustomerType, resolver=lambda *_: customers.all())

schema = graphene.Schema(Query)
result = schema.execute(QUERY)
assert not result.errors and "Index" not in str(schema), result
assert result.data == {"record": {**AS_JSON, "json": '{"a": [1]}'}, "customers": CUSTOMERS}
convert_django_field.register(models.GeneratedField, lambda field, registry=None: "own")
assert convert_django_field(Record._meta.get_field("char_index")) == "own"

# Strawberry
import strawberry, strawberry_django
from strawberry_django.optimizer import DjangoOptimizerExtension

@strawberry_django.type(Record, exclude=["char_index"])
class RecordNode: ...

@strawberry_django.type(Customer)
class CustomerNode:
    tax_id: strawberry.auto

    @strawberry_django.field(only=["born"])
    def born(self) -> date | None:
        return None if isinstance(self.born, Erased) else self.born

@strawberry.type
class Root:
    @strawberry_django.field
    def record(self) -> RecordNode:
        return Record.objects.get()

    @strawberry_django.field
    def customers(self) -> list[CustomerNode]:
        return customers.all()

result = strawberry.Schema(Root, extensions=[DjangoOptimizerExtension]).execute_sync(QUERY)
assert result.data == {"record": AS_JSON, "customers": CUSTOMERS}, result

# Django Ninja
from ninja import ModelSchema

class CustomerSchema(ModelSchema):
    born: date
    class Meta:
        model, fields = Customer, ["tax_id"]

assert CustomerSchema.from_orm(ada).model_dump() == {"tax_id": TAX_ID, "born": BORN}

# django-tables2
import django_tables2, pytest
from django.core.exceptions import FieldError
from crm.tables import CustomerTable

def render(table):
    request = RequestFactory().get("/", {"sort": "tax_id"})
    return django_tables2.RequestConfig(request).configure(table(customers)).as_html(request)

assert TAX_ID in render(CustomerTable) and "1815" in render(CustomerTable)
with pytest.raises(FieldError):
    render(django_tables2.table_factory(Customer))

# django-filter
import django_filters

class CustomerFilter(django_filters.FilterSet):
    class Meta:
        model, fields = Customer, {"tax_id": ["exact", "in", "isnull"]}

for query in ({"tax_id": TAX_ID}, {"tax_id__in": f"1,{TAX_ID}", "tax_id__isnull": "false"}):
    assert list(CustomerFilter(query).qs) == [ada]

# django-import-export
import tablib
from import_export.resources import ModelResource

class RecordResource(ModelResource):
    class Meta:
        model, exclude, import_id_fields = Record, ["id", "char_index"], ["char"]

exported = RecordResource().export().csv
Record.objects.update(integer=8, boolean=True, json=[])
RecordResource().import_data(tablib.Dataset().load(exported, "csv"), raise_errors=True)
assert Record.objects.values(*VALUES).get() == VALUES
"""


@pytest.mark.full
def test_factories_graphql_and_tables(tmp_path):
    with small_project(tmp_path, "sqlite", "crm", "django_tables2", *DJANGO) as project:
        project.write("settings.py", SITE)
        project.write("crm/models.py", CUSTOMER + EVERY_TYPE)
        project.write("crm/graphene_types.py", GRAPHENE_TYPES)
        project.write("crm/tables.py", TABLES)
        run(project, READERS, *MIGRATE)


PHONE_MODEL = """
from django.db import models
from phonenumber_field.modelfields import PhoneNumberField
from crm.fields import EncryptedPhoneNumberField
from django_outbox.encryption import BlindIndexField

class Contact(models.Model):
    phone = {}(region="BE", null=True, blank=True)
"""
PHONES = """
import io
from django.core.management import call_command
from django.db import IntegrityError
from django.forms import modelform_factory

assert not errors("E295")
assert Contact.objects.get(phone="0470 12 34 56").phone.country_code == 32
call_command("outbox_reencrypt", "crm.contact", stdout=io.StringIO())
assert Contact.objects.get(phone__in=["+32 470 123456"]).phone.as_national == "0470 12 34 56"
try:
    Contact.objects.create(phone="0032470123456")
except IntegrityError:
    pass
Form = modelform_factory(Contact, fields=["phone"])
assert Form({"phone": "0470/12.34.56"}).has_error("phone", "unique")
assert Form({"phone": "12"}).has_error("phone")
assert Form({"phone": "0470 65 43 21"}).save().phone.as_e164 == "+32470654321"
assert Contact(phone="0470 65 43 21").phone.as_e164 == "+32470654321"
Contact.objects.bulk_create([Contact(phone=None), Contact(phone=""), Contact(phone="n/a")])

call_command("dumpdata", "crm", output="dump.json")
Contact.objects.all().delete()
call_command("loaddata", "dump.json")
stored = [each.phone for each in Contact.objects.defer("phone").order_by("pk")]
assert stored == ["+32470123456", "+32470654321", None, "", "n/a"], stored
assert not tables_with("+3247")
"""


def test_a_column_of_phone_numbers_is_encrypted(tmp_path):
    with small_project(tmp_path, "sqlite", "crm") as project:
        project.write("crm/fields.py", EXAMPLES["crm/fields.py"])
        project.write("crm/models.py", PHONE_MODEL.format("PhoneNumberField"))
        run(project, "Contact.objects.create(phone='0470123456')", *MIGRATE)
        index = '    phone_index = BlindIndexField("phone", unique=True)'
        project.write("crm/models.py", PHONE_MODEL.format("EncryptedPhoneNumberField") + index)
        allowed = 'OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"] = ["crm.contact.phone"]'
        project.write("settings.py", SETTINGS + allowed)
        run(project, PHONES, *MIGRATE)


# Packages that serialise rows into a table of their own.

OURS = ["django_outbox", "django_outbox.webhooks"]
USER = """
from django.contrib.auth.base_user import AbstractBaseUser
from django_outbox.encryption import EncryptedEmailField, EncryptedIntegerField

class User(AbstractBaseUser):
    USERNAME_FIELD = "email"
    email = EncryptedEmailField()
    email_index = BlindIndexField("email", unique=True)

    def __str__(self):
        return str(self.pk)

class Score(models.Model):
    points = EncryptedIntegerField()
"""
AUDITED = f"""{SITE}
AUTH_USER_MODEL = "crm.User"
AUDITLOG_INCLUDE_ALL_MODELS = True
AUDITLOG_EXCLUDE_TRACKING_MODELS = ["easyaudit"]  # Or the two logs would record each other forever.
DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA = ["auditlog.LogEntry"]
MIDDLEWARE = ["auditlog.middleware.AuditlogMiddleware"]
"""
EVERYDAY_WORK = """
from django.conf import settings
from django.contrib.auth.signals import user_logged_in
from django.utils.module_loading import import_string
from django_outbox.encryption.models import SubjectKey
from django_outbox.models import Destination
from django_outbox.webhooks.outgoing.models import Endpoint

request = RequestFactory().get("/")
request.user = user = User.objects.create(email=ADDRESS)
user_logged_in.send(User, request=request, user=user)
view = lambda request: (Score.objects.create(points=1), Customer.objects.create(tax_id=TAX_ID, born=BORN))
_, ada = import_string(settings.MIDDLEWARE[0])(view)(request)
tag, key = Customer.objects.get(pk=ada.pk).tax_id_index, SubjectKey.objects.get(erased_at=None).wrapped
erase(("customer", ada.uid))
secret = "whsec_of_the_endpoint"
Endpoint.objects.create(destination=Destination.objects.create(name=ada.uid), secret=secret)
"""
WITH_DEFAULTS = f"""
ADDRESS = "ada@example.com"
{EVERYDAY_WORK}
LOGS = {{"auditlog_logentry", "easyaudit_crudevent"}}
assert [tables_with(each) for each in (TAX_ID, key, secret)] == [LOGS] * 3
assert "auditlog_logentry" in tables_with(tag)
assert tables_with(ADDRESS) == LOGS | {{"easyaudit_loginevent"}}
for package in ("django-auditlog", "django-easy-audit"):
    assert refused("E106", package) == {{"crm.Customer", "crm.Score", "crm.User"}}
    assert refused("E107", package) == {{
        "django_outbox_encryption.SubjectKey", "django_outbox_webhooks.Endpoint", "django_outbox_webhooks.Attempt",
    }}
    assert refused("E108", package) == {{"crm.User.email"}}
assert not any(text in str(checks.run_checks()) for text in (TAX_ID, ADDRESS, key, secret))
for table in (*LOGS, "easyaudit_loginevent"):
    connection.cursor().execute(f"DELETE FROM {{table}}")
"""
RECIPES = f"""
{EXAMPLES["settings.py, with django-auditlog"]}
{EXAMPLES["settings.py, with django-easy-audit"]}
AUDITLOG_EXCLUDE_TRACKING_MODELS += ["crm.User", "easyaudit"]
AUDITLOG_INCLUDE_TRACKING_MODELS += [{{"model": "crm.Score", "include_fields": ["id"]}}]
DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA += ["crm.User", "crm.Score", "auditlog.LogEntry"]
DJANGO_EASY_AUDIT_WATCH_AUTH_EVENTS = False
MIDDLEWARE = ["crm.middleware.AuditMiddleware"]
"""
WITH_RECIPES = f"""
ADDRESS = "grace@example.com"
{EVERYDAY_WORK}
from auditlog.models import LogEntry

assert LogEntry.objects.filter(actor=user).count() == 2
assert not any(map(tables_with, (TAX_ID, "1815-12-10", tag, key, secret, ADDRESS)))
assert errors("E106") == errors("E107") == errors("E108") == []

# The page's call of register().
{EXAMPLES["crm/models.py, with django-auditlog"]}
bob = Customer.objects.create(tax_id="1", born=BORN)
bob.tax_id = TAX_ID
bob.save()
assert LogEntry.objects.latest("pk").changes == {{"tax_id": ["••••••", "••••••"]}}
assert not (tables_with("5-6789") or tables_with("1815-12-10") or errors("E106"))

# The check fails exactly if the log gets a part of the value.
MASK = {{"mask_callable": "django_outbox.encryption.mask"}}
ONLY = {{"serialize_data": True, "serialize_auditlog_fields_only": True}}
for model, values in [(Score, {{"points": 987654321}}), (Customer, {{"tax_id": "987654321"}})]:
    names, others = list(values), ["born", "tax_id_index"]
    for options in [
        {{}},
        {{"mask_fields": names}},
        {{"mask_fields": names, "mask_callable": "builtins.str"}},
        {{"mask_fields": names, **MASK}},
        {{"mask_fields": names, **MASK, **ONLY}},
        {{"include_fields": ["id"]}},
        {{"include_fields": ["id"], "serialize_data": True}},
        {{"include_fields": ["id"], **ONLY}},
        {{"include_fields": ["id"], "serialize_data": True, "serialize_kwargs": {{"fields": ["id"]}}}},
    ]:
        auditlog.register(model, exclude_fields=others, **options)
        row = model.objects.create(**values)
        entry = LogEntry.objects.latest("pk")
        logged = [(entry.serialized_data or {{}}).get("fields", {{}}), entry.changes]
        is_copied = any("4321" in str(each.get(names[0])) for each in logged)
        assert bool(errors("E106")) is is_copied, (model, options)
        row.delete()
    auditlog.unregister(model)

# django-reversion
import reversion
from reversion.models import Version

for exclude, is_copied in [((), True), (("tax_id", "born"), False)]:
    reversion.register(Customer, exclude=exclude)
    with reversion.create_revision():
        bob.save()
    version = Version.objects.latest("pk")
    assert (TAX_ID in version.serialized_data) is is_copied
    assert refused("E106", "django-reversion") == ({{"crm.Customer"}} if is_copied else set())
    version.revert()
    assert Customer.objects.get(pk=bob.pk).tax_id == TAX_ID
    reversion.unregister(Customer)
"""


@pytest.mark.full
def test_the_checks_name_what_audit_logs_copy_and_the_recipes_prevent_it(tmp_path):
    apps = ["crm", "auditlog", "easyaudit", "reversion", "django.contrib.sessions", *DJANGO, *OURS]
    with small_project(tmp_path, "sqlite", *apps) as project:
        project.write("crm/models.py", CUSTOMER + USER)
        project.write("crm/middleware.py", EXAMPLES["crm/middleware.py"])
        project.write("settings.py", AUDITED)
        run(project, WITH_DEFAULTS, *MIGRATE_UNCHECKED)
        project.write("settings.py", AUDITED + RECIPES)
        run(project, WITH_RECIPES, *MIGRATE)


NAMED = """
import reversion
from auditlog.registry import auditlog

Customer.__str__ = lambda self: self.tax_id

@reversion.register()
class Visit(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
    def __str__(self): return f"of {self.customer}"

class Tour(models.Model):
    guests = models.ManyToManyField(Customer)
    def __str__(self): return "Grand tour"

auditlog.register(Visit)
auditlog.register(Tour, m2m_fields={"guests"})
"""
NAMED_SETTINGS = """
AUDITLOG_USE_FK_STRING_REPRESENTATION = True
DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA = [
    "crm.Customer", "auditlog.LogEntry", "django_outbox_encryption.SubjectKey"
]
"""
NAMES = """
ada, bob = (Customer.objects.create(tax_id=f"{TAX_ID}{n}") for n in range(2))
with reversion.create_revision():
    visit = Visit.objects.create(customer=ada)
visit.customer = bob
visit.save()
Tour.objects.create().guests.add(ada)
logs = {"auditlog_logentry", "easyaudit_crudevent"}
assert tables_with(f"Visit object ({visit.pk})") == {*logs, "reversion_version"}
assert tables_with(f"Customer object ({bob.pk})") == tables_with("Grand tour") == logs
visit.delete()
assert not tables_with(TAX_ID)
"""


def test_audit_logs_get_no_name_with_an_encrypted_value(tmp_path):
    apps = ["crm", "auditlog", "easyaudit", "reversion", "django.contrib.sessions", *DJANGO]
    with small_project(tmp_path, "sqlite", *apps, "django_outbox") as project:
        project.write("crm/models.py", CUSTOMER + NAMED)
        project.write("settings.py", SITE + NAMED_SETTINGS)
        run(project, NAMES, *MIGRATE)


START_WORKER = (
    "from django_outbox.celery_workers import installing; installing._exit_if_checks_fail()"
)


def test_nothing_starts_while_an_audit_log_copies_plaintext(tmp_path):
    apps = ["crm", "easyaudit", "django.contrib.sessions", *DJANGO, "django_outbox"]
    with small_project(tmp_path, "sqlite", *apps) as project:
        model = "class Note(models.Model):\n    text = EncryptedCharField(max_length=9)\n"
        project.write("crm/models.py", CUSTOMER.partition("class ")[0] + model)
        for step in ("$ migrate", "$ outbox_relay --once", "$ outbox_consume --once", START_WORKER):
            assert "django_outbox_encryption.E106" in project.run(step, fails=True)
        # This project has no subjects, so it need not exclude their keys.
        excluded = 'DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA = ["crm.Note"]'
        project.write("settings.py", SETTINGS + excluded)
        project.run("$ check", START_WORKER)


# History tables, whose copies are encrypted.

TRACKED = CUSTOMER.replace(
    "class Customer",
    "import pghistory\n"
    "def events(): return pghistory.InsertEvent(), pghistory.UpdateEvent(row='OLD'), pghistory.DeleteEvent()\n"
    "@pghistory.track(*events())\n"
    "class Customer",
)
NOTE = """
from simple_history.models import HistoricalRecords

@pghistory.track(*events(), model_name="AuditOfNote")
class Note(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE, to_field="uid")
    title = {title}
    text = EncryptedCharField(max_length=20, subject=("customer", "customer"))
    history = HistoricalRecords()
"""
BEFORE_ROTATION = """
from pghistory.models import Events

assert checks.run_checks() == []
ada = Customer.objects.create(tax_id="first value", born=BORN)
ada.tax_id = TAX_ID
ada.save()
bob = Customer.objects.create(tax_id="other value")
for each in (ada, bob):
    Note.objects.create(customer=each, title="a title", text="a secret")
assert [each.tax_id for each in ada.events.order_by("pk")] == ["first value"] * 2
assert CustomerEvent.objects.filter(tax_id="first value").count() == 2
assert not any(map(tables_with, (TAX_ID, "first value", "1815-12-10", "a secret")))
assert all("ob1." in each.pgh_data["tax_id"] for each in Events.objects.tracks(ada))
assert ada.events.earliest("pk").revert().tax_id == "first value"

count = ada.events.count()
ada.save(update_fields=["uid"])
assert ada.events.count() == count
ada.save()
assert ada.events.count() == count + 1
"""
ROTATED = f"""
rings = OUTBOX_ENCRYPTION["KEYRINGS"]
rings["default"] = rings["default"].replace("primary", "retired") + " " + {entry("b")!r}
rings["index"] = rings["index"].replace("primary", "retired") + " " + {entry("j")!r}
"""
AFTER_ROTATION = """
from cryptography.fernet import Fernet
from django.apps import apps
from django.core.management import call_command
from django_outbox.encryption.decryptors import EncryptedModelFields

assert tables_with("'i:") and tables_with("a title")
call_command("outbox_reencrypt")
assert not tables_with("a title")
call_command("outbox_reencrypt", "--index")
assert not tables_with("'i:"), tables_with("'i:")
assert tables_with("'ob1.g.b.") >= {"crm_note", "crm_auditofnote", "crm_historicalnote"}
assert set(AuditOfNote.objects.values_list("title", flat=True)) == {"a title"}

ada, bob = Customer.objects.order_by("pk")
report = erase(("customer", ada.uid))
assert {"crm.CustomerEvent.tax_id", "crm.AuditOfNote.text", "crm.HistoricalNote.text"} <= set(report.erased)
assert not tables_with(ada.tax_id_index)
assert all(isinstance(each.tax_id, Erased) and each.tax_id_index is None for each in ada.events.all())
assert {each.tax_id for each in bob.events.all()} == {"other value"}
assert set(AuditOfNote.objects.values_list("customer", "text")) == {(ada.uid, ""), (bob.uid, "a secret")}
ada.delete()

@pghistory.track(append_only=True)
class Ledger(models.Model):
    __module__ = "crm.models"
    text = EncryptedCharField(max_length=20, previously=[EncryptedModelFields(Fernet.generate_key())])

assert apps.get_model("crm.LedgerEvent")._meta.get_field("text").previously
assert [each.split()[0] for each in errors("E109")] == ["crm.LedgerEvent"]
"""


@pytest.mark.full
@on_postgresql
def test_history_tables_are_encrypted_rotated_and_erased(tmp_path, database):
    apps = ["crm", "pghistory", "pgtrigger", "simple_history", *DJANGO]
    with small_project(tmp_path, "postgresql", *apps) as project:
        project.write("settings.py", SITE)
        plain = NOTE.format(title="models.CharField(max_length=20)")
        project.write("crm/models.py", TRACKED + plain)
        run(project, BEFORE_ROTATION, *MIGRATE)

        # A column that has a history is encrypted, and the keys are rotated.
        encrypted = NOTE.format(title="EncryptedCharField(max_length=20)")
        project.write("crm/models.py", TRACKED + encrypted)
        allowed = (
            'OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"] = ["crm.note.title", "crm.historicalnote.title"]'
        )
        project.write("settings.py", SITE + ROTATED + allowed)
        run(project, AFTER_ROTATION, *MIGRATE, "$ makemigrations --check")


@pytest.mark.full
@on_postgresql
def test_the_events_of_a_renamed_field_stay_readable(tmp_path, database):
    models = """
import pghistory
from django.db import models
from django_outbox.encryption import BlindIndexField, EncryptedCharField

@pghistory.track()
class Customer(models.Model):
    {name} = EncryptedCharField(max_length=11, {options})
    index = BlindIndexField("{name}")
"""
    with small_project(tmp_path, "postgresql", "crm", "pghistory", "pgtrigger", *DJANGO) as project:
        project.write("settings.py", SITE)
        project.write("crm/models.py", models.format(name="tax_id", options=""))
        run(project, "Customer.objects.create(tax_id=TAX_ID)", *MIGRATE)
        context = 'context="crm.customer.tax_id"'
        project.write("crm/models.py", models.format(name="vat", options=context))
        project.run("$ makemigrations crm", "$ migrate", answers="y y")
        run(project, "assert CustomerEvent.objects.get(vat=TAX_ID).vat == TAX_ID")


SOME_FIELDS = """
import pghistory

pghistory.track(fields=["uid", "tax_id"], model_name="Listed")(Customer)
pghistory.track(
    pghistory.UpdateEvent("rest"), exclude=["born"], model_name="Rest"
)(Customer)
pghistory.track(
    pghistory.UpdateEvent("changed", condition=pghistory.AnyChange("tax_id")),
    pghistory.UpdateEvent("kept", condition=pghistory.AnyDontChange("tax_id")),
    model_name="Conditional",
    obj_field=None,
)(Customer)
"""
CONDITIONS = """
ada = Customer.objects.create(tax_id=TAX_ID, born=BORN)
ada.save(update_fields=["born"])
ada.save()
assert [each.tax_id for each in Listed.objects.all()] == [TAX_ID] * 2
assert Rest.objects.get().tax_id == TAX_ID
assert [each.pgh_label for each in Conditional.objects.order_by("pk")] == ["kept", "changed"]
assert erase(("customer", ada.uid)).uncovered == {}

@pghistory.track(exclude=["text"])
class Card(models.Model):
    __module__ = "crm.models"
    text = EncryptedCharField(max_length=20)
    end = BlindIndexField("text", index_name="end", part="last:4")

[error] = [each for each in checks.run_checks() if each.id.endswith("E023")]
assert "exclude 'end' from the history" in error.hint
"""


@pytest.mark.full
@on_postgresql
def test_a_history_can_track_some_fields_and_have_conditions(tmp_path, database):
    with small_project(tmp_path, "postgresql", "crm", "pghistory", "pgtrigger", *DJANGO) as project:
        project.write("settings.py", SITE)
        project.write("crm/models.py", CUSTOMER + SOME_FIELDS)
        run(project, CONDITIONS, *MIGRATE)


# Query caches.

READ_AND_ERASE = """
from django.conf import settings
from redis import Redis

from django_outbox.encryption import is_erased
from django_outbox.encryption.models import SubjectKey

redis = Redis.from_url(settings.CACHEOPS_REDIS)
redis.flushdb()
ada = Customer.objects.create(tax_id=TAX_ID)
with connection.cursor() as cursor:
    cursor.execute(f"SELECT MAX(wrapped) FROM {SubjectKey._meta.db_table}")
    [key] = cursor.fetchone()
assert Customer.objects.get(pk=ada.pk).tax_id == TAX_ID
assert not is_erased(("customer", ada.uid))
before = str(redis.mget(["none", *redis.keys()]))
erase(("customer", ada.uid))
after = str(redis.mget(["none", *redis.keys()]))
print("plaintext:", TAX_ID in after, bool(errors("E110")))
print("key:", key in before + after, bool(errors("E111")))
print("returned:", Customer.objects.get(pk=ada.pk).tax_id == TAX_ID)
"""


@pytest.mark.full_except("cachalot")
@pytest.mark.parametrize(("app", "has_plaintext"), [("cacheops", True), ("cachalot", False)])
def test_checks_refuse_what_a_query_cache_keeps(tmp_path, redis_server, app, has_plaintext):
    caching = f"""{SITE}
CACHEOPS_REDIS = "redis://127.0.0.1:{redis_server.port}/0"
CACHEOPS = {{"*.*": {{"ops": "all", "timeout": 3600}}, "migrations.*": None}}
CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": CACHEOPS_REDIS}}}}
"""
    with small_project(tmp_path, "sqlite", "crm", app) as project:
        project.write("crm/models.py", CUSTOMER)
        project.write("settings.py", caching)
        printed = run(project, READ_AND_ERASE, *MIGRATE_UNCHECKED)
        assert printed.splitlines()[-3:] == [
            f"plaintext: {has_plaintext} {has_plaintext}",
            # Our own tables are never cached, but django-cachalot stores a key with the project's row.
            "key: True True" if app == "cachalot" else "key: False False",
            f"returned: {has_plaintext}",
        ]
        assert "crm.Customer: (django_outbox_encryption.E11" in project.run(*MIGRATE, fails=True)
        project.write("settings.py", caching + EXAMPLES[f"settings.py, with django-{app}"])
        printed = run(project, READ_AND_ERASE, *MIGRATE)
        assert printed.endswith("plaintext: False False\nkey: False False\nreturned: False\n")


ORDER = """
class Order(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
"""
READ_ORDERS = """
from cacheops.conf import model_profile
from django.conf import settings
from django.db.models import F, OuterRef, Subquery
from redis import Redis

redis = Redis.from_url(settings.CACHEOPS_REDIS)
redis.flushdb()
orders = Order.objects.all()
Order.objects.create(customer=Customer.objects.create(tax_id=TAX_ID))
of_order = Customer.objects.filter(pk=OuterRef("customer")).values("tax_id")
for read in (
    lambda: orders.select_related("customer").get().customer.tax_id,
    lambda: list(orders.select_related())[0].customer.tax_id,
    lambda: orders.prefetch_related("customer").get().customer.tax_id,
    lambda: list(Customer.objects.get().order_set.all())[0].customer.tax_id,
    lambda: orders.values_list("customer__tax_id", flat=True)[0],
    lambda: orders.annotate(number=F("customer__tax_id")).get().number,
    lambda: orders.annotate(number=Subquery(of_order)).get().number,
):
    assert read() == TAX_ID
    assert TAX_ID not in str(redis.mget(["none", *redis.keys()]))
model_profile(Order)["cache_on_save"] = True
Order(customer=Customer.objects.get()).save()
assert TAX_ID not in str(redis.mget(["none", *redis.keys()]))
Order.objects.last().delete()
redis.flushdb()
assert orders.select_related("customer").only("customer__uid").get()
assert redis.keys("q:*")
"""


@pytest.mark.full
@pytest.mark.parametrize("position", ["0", "len(INSTALLED_APPS)"], ids=["first", "last"])
def test_cacheops_keeps_no_plaintext_of_a_related_model(tmp_path, redis_server, position):
    caching = f"""{SITE}
INSTALLED_APPS.insert({position}, "cacheops")
CACHEOPS_REDIS = "redis://127.0.0.1:{redis_server.port}/0"
"""
    with small_project(tmp_path, "sqlite", "crm") as project:
        project.write("crm/models.py", CUSTOMER + ORDER)
        project.write("settings.py", caching + EXAMPLES["settings.py, with django-cacheops"])
        run(project, READ_ORDERS, *MIGRATE)
