"""A shop with an encrypted table, whose releases run in processes of their own.

The processes share a clock that moves only when it is told to. What a process remembers therefore
expires at the same step in every run, and no command really waits.
"""

import gc
import sys
import time
import traceback
from base64 import b64encode
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from importlib import import_module
from io import StringIO
from multiprocessing import get_context
from select import select
from typing import NamedTuple

import django
import environ
import pymysql
from django.conf import global_settings, settings
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.db import connection, models, transaction
from django.db.models.functions import Cast, Now
from django.test import override_settings

from django_outbox import encryption

FIELDS = ("email", "phone", "credit")
ERASED = "(erased)"
PATIENCE = 60
_PRELOADED = (
    "django.contrib.staticfiles.storage",
    "django.core.management.commands.makemigrations",
    "django.core.management.commands.migrate",
    "django_outbox.encryption.checks",
    "django_outbox.encryption.management.commands.outbox_reencrypt",
    "django_outbox.encryption.search",
)
_forking = get_context("fork")
_pipe_to_driver = ContextVar("pipe")
clock = _forking.RawValue("d", 1_800_000_000)


class Index(NamedTuple):
    source: str
    normaliser: str | None = None
    part: str | None = None
    is_unique: bool = False


@dataclass(frozen=True)
class Release:
    #: The blind indexes, by the path of their lookup, such as "email" or "email__domain".
    indexes: dict[str, Index]
    #: The state of each key of each keyring.
    keys: dict[str, dict[str, str]]
    decimal_places: int = 1
    #: The field that is encrypted with the key of its customer.
    personal: str | None = None
    #: The setting that lists the column "email" while it is being encrypted.
    conversion: str | None = None


class Lookup(NamedTuple):
    path: str
    kind: str
    value: object
    is_excluded: bool = False

    @property
    def arguments(self):
        return {f"{self.path}__{self.kind}": self.value}


@dataclass(frozen=True)
class Raised:
    #: The names of the exception's class and of its base classes.
    kinds: list[str]
    text: str
    traceback: str

    def __repr__(self):
        return f"{self.kinds[0]}: {self.text}"


@dataclass(frozen=True)
class Sleeping:
    seconds: float


def set_up(url, folder):
    """Load Django once, so that each process only has to define its model."""
    pymysql.install_as_MySQLdb()
    database = environ.Env.db_url_config(url)
    if "mysql" in database["ENGINE"]:
        database["OPTIONS"] = {"ssl_disabled": True}
    (folder / "shop" / "migrations").mkdir(parents=True)
    (folder / "shop" / "migrations" / "__init__.py").touch()
    sys.path.insert(0, str(folder))
    journal = {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": folder / "journal"},
    }
    settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=["django_outbox.encryption", "shop"],
        STORAGES={**global_settings.STORAGES, "erasures": journal},
        SECRET_KEY="only-for-tests",
        USE_I18N=False,
    )
    time.monotonic = lambda: clock.value
    time.sleep = _sleep
    Now.as_postgresql = Now.as_mysql = _now_by_the_clock
    django.setup()
    for module in _PRELOADED:
        import_module(module)
    gc.freeze()


def _sleep(seconds):
    _pipe_to_driver.get().send(Sleeping(seconds))
    _pipe_to_driver.get().recv()


def _now_by_the_clock(now, compiler, connection):
    moment = models.Value(datetime.fromtimestamp(clock.value, UTC))
    return compiler.compile(Cast(moment, models.DateTimeField()))


class Process:
    """A process of one release, which runs the methods of ``Shop``."""

    def __init__(self, release):
        self.release = release
        self._pipe, theirs = _forking.Pipe()
        self._process = _forking.Process(target=_serve, args=(release, theirs, self._pipe))
        with theirs:
            self._process.start()

    def call(self, *request):
        self.send(*request)
        return self.answer()

    def send(self, *request):
        self._pipe.send(request)

    def has_answered(self, seconds):
        return bool(select([self._pipe], [], [], seconds)[0])

    def answer(self, while_it_sleeps=lambda: None):
        while True:
            assert self.has_answered(PATIENCE), "The process hangs."
            answer = self._pipe.recv()
            if not isinstance(answer, Sleeping):
                return answer
            end = clock.value + answer.seconds
            while_it_sleeps()
            clock.value = max(clock.value, end)
            self.send()

    def stop(self):
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(release, pipe, end_of_driver):
    end_of_driver.close()  # Otherwise this process would outlive a driver that is killed.
    _pipe_to_driver.set(pipe)
    override_settings(OUTBOX_ENCRYPTION=_settings(release)).enable()
    shop = Shop(_model(release))
    while True:
        name, *arguments = pipe.recv()
        try:
            pipe.send(getattr(shop, name)(*arguments))
        except Exception as error:
            kinds = [kind.__name__ for kind in type(error).__mro__]
            pipe.send(Raised(kinds, str(error), traceback.format_exc()))


def _settings(release):
    rings = {}
    for ring, keys in release.keys.items():
        secrets = {kid: b64encode(sha256(f"{ring}{kid}".encode()).digest()) for kid in keys}
        rings[ring] = ",".join(f"{kid}:{keys[kid]}:{secrets[kid].decode()}" for kid in keys)
    options = {"KEYRINGS": rings, "ERASURE_JOURNAL": "erasures"}
    if release.conversion:
        options[release.conversion] = ["shop.customer.email"]
    return options


def _model(release):
    options = {name: {"null": True, "blank": True} for name in FIELDS}
    if release.personal:
        options[release.personal]["subject"] = ("customer", "number")
    if release.conversion:
        options["email"]["unique"] = True
    fields = {
        "number": models.IntegerField(primary_key=True),
        "visits": models.IntegerField(default=0),
        "email": encryption.EncryptedEmailField(**options["email"]),
        "phone": encryption.EncryptedCharField(max_length=20, **options["phone"]),
        "credit": encryption.EncryptedDecimalField(
            max_digits=9, decimal_places=release.decimal_places, **options["credit"]
        ),
    }
    for path, index in release.indexes.items():
        fields[f"{path.replace('__', '_')}_index"] = encryption.BlindIndexField(
            index.source,
            normalisers=[index.normaliser] if index.normaliser else [],
            index_name=path.partition("__")[2] or None,
            part=index.part,
            unique=index.is_unique,
        )
    return type("Customer", (models.Model,), {"__module__": "shop.models", **fields})


class Shop:
    """What the application and its operators do, through the public API only."""

    def __init__(self, model):
        self.model = model
        self.customers = model.objects.order_by("pk")

    def _found(self, lookup):
        narrow = self.customers.exclude if lookup.is_excluded else self.customers.filter
        return narrow(**lookup.arguments)

    # Queries.

    def find(self, lookup):
        return list(self._found(lookup).values_list("pk", flat=True))

    def count(self, lookup):
        return self._found(lookup).count()

    @transaction.atomic
    def lock(self, lookup):
        return [customer.pk for customer in self._found(lookup).select_for_update()]

    def search(self, text):
        found = encryption.search_encrypted(self.customers, ["email"], text)
        return list(found.values_list("pk", flat=True))

    def is_unique(self, number, values):
        try:
            self.model(number, **values).validate_unique()
        except ValidationError:
            return False
        return True

    def table(self, below):
        def shown(value):
            return ERASED if isinstance(value, encryption.Erased) else value

        rows = self.customers.filter(pk__lt=below).values("number", "visits", *FIELDS)
        return {row.pop("number"): {name: shown(row[name]) for name in row} for row in rows}

    # Writes.

    def create(self, number, values):
        self.customers.create(number=number, **values)

    def save(self, number, values, is_partial):
        customer = self.customers.get(pk=number)
        vars(customer).update(values)
        customer.save(update_fields=list(values) if is_partial else None)

    def get_or_create(self, number, name, value):
        customer, _ = self.customers.get_or_create(**{name: value}, defaults={"number": number})
        return customer.pk

    def update_or_create(self, number, name, value, values):
        customer, _ = self.customers.update_or_create(
            **{name: value}, defaults=values, create_defaults={"number": number}
        )
        return customer.pk

    def update(self, numbers, values):
        return self.customers.filter(pk__in=numbers).update(**values)

    def visit(self, lookup):
        return self._found(lookup).update(visits=models.F("visits") + 1)

    def bulk_create(self, rows, ignore_conflicts):
        customers = [self.model(number, **values) for number, values in rows.items()]
        self.customers.bulk_create(customers, ignore_conflicts=ignore_conflicts)

    def bulk_update(self, numbers, values):
        first, *others = self.customers.filter(pk__in=numbers)
        vars(first).update(values)
        return self.customers.bulk_update([first, *others], list(values))

    def delete(self, lookup):
        return self._found(lookup).delete()[0]

    def remove(self, numbers):
        self.customers.filter(pk__in=numbers).delete()

    def erase(self, number):
        encryption.erase(("customer", number))

    # Transactions and commands.

    def begin(self):
        self._transaction = transaction.atomic()
        self._transaction.__enter__()

    def commit(self):
        self._transaction.__exit__(None, None, None)

    def manage(self, *commands):
        for command in commands:
            call_command(*command.split(), skip_checks=False, stdout=StringIO(), stderr=StringIO())

    def start_again(self):
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE IF EXISTS shop_customer")
            if "django_migrations" in connection.introspection.table_names():
                cursor.execute("DELETE FROM django_migrations WHERE app = 'shop'")
        call_command("flush", interactive=False, inhibit_post_migrate=True)
