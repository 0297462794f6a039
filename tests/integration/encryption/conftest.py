"""Keys and raw columns for the tests of encryption."""

from __future__ import annotations

import base64
import gc
import os
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest
from django.apps import apps
from django.db import connection
from django.db.models import Model

from django_outbox.databases import Database
from django_outbox.encryption import parse_keyring
from django_outbox.encryption.keys.keyrings import Key, Keyring, KeyState, entry_of
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.scanning.locations import databases_with

#: Random keys of this session, by id.
SECRETS: dict[str, bytes] = {}


def entry(kid: str, state: str = "primary") -> str:
    """One entry of a keyring's short form; the same id has the same key all session."""
    key = Key.of(kid, SECRETS.setdefault(kid, os.urandom(32)), KeyState.PRIMARY)
    if state == "destroyed":
        return entry_of(Key.destroyed(kid, key.fingerprint))
    return entry_of(Key(kid, KeyState(state), key.secret, key.fingerprint))


def wrong_entry(kid: str, state: str = "primary") -> str:
    """The id with another key under it."""
    return f"{kid}:{state}:{base64.b64encode(os.urandom(32)).decode()}"


@pytest.fixture
def rings(settings: Any) -> Callable[..., None]:
    """Put keyrings in force: ``rings(default=[entry("b"), entry("a", "retired")], index=[…])``."""

    def put(
        default: list[str] | None = None, index: list[str] | None = None, **options: Any
    ) -> None:
        settings.OUTBOX_ENCRYPTION = {
            "KEYRINGS": {
                "default": " ".join(default or [entry("a")]),
                "index": " ".join(index or [entry("i1")]),
            },
            **options,
        }

    put()
    return put


@pytest.fixture(autouse=True)
def fresh_rings(rings: Callable[..., None]) -> None:
    """Every test here begins with one key in each ring, none of them verified before."""


@pytest.fixture
def database(database: Database, monkeypatch: pytest.MonkeyPatch) -> Database:
    """On MongoDB the models of these tests get collections, and the numbers that are their ids elsewhere."""
    if connection.vendor == "mongodb":
        known, numbers = connection.introspection.table_names(), count(1)
        for model in apps.get_app_config("encryptionapp").get_models():
            meta = model._meta
            monkeypatch.setattr(meta.pk, "get_pk_value_on_save", lambda _: next(numbers))
            monkeypatch.setattr(meta, "db_returning_fields", meta.db_returning_fields[1:])
            if meta.db_table not in known:
                with connection.schema_editor() as editor:
                    editor.create_model(model)
    return database


@pytest.fixture
def sql(database: Database) -> None:
    """For tests of what MongoDB does not have: statements, savepoints, upserts, schemas."""
    if connection.vendor == "mongodb":
        pytest.skip("needs SQL")


@pytest.fixture
def closed_cursors(database: Database) -> Iterator[None]:
    """Let go of cursors that an error left half read while their connection is still open."""
    gc.disable()  # The test's objects stay in the youngest generation, which is quick to collect.
    yield
    gc.collect(0)
    gc.enable()


@pytest.fixture
def destroys_keys(database: Database) -> Iterator[None]:
    """A key is marked as destroyed on every database, and only the test's own one is emptied."""
    yield
    for alias in databases_with(KeyFingerprint):
        KeyFingerprint.objects.using(alias).all().delete()


def stored(instance: Model, name: str) -> str | None:
    """What stands in the instance's column, not opened."""
    if connection.vendor == "mongodb":
        return connection.get_collection(instance._meta.db_table).find_one({"id": instance.pk})[
            name
        ]
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {connection.ops.quote_name(name)} FROM {instance._meta.db_table} WHERE id = %s",
            [instance.pk],
        )
        value: str | None = cursor.fetchone()[0]
    return value


def put_stored(instance: Model, name: str, value: str | None) -> None:
    """Write a column behind the field's back."""
    if connection.vendor == "mongodb":
        members = {name: value}
        if index := getattr(instance._meta.get_field(name), "blind_index", None):
            tag, bar, _ = (value or "").partition("|ob1.")
            members[index.column] = tag if bar else None
        documents = connection.get_collection(instance._meta.db_table)
        documents.update_one({"id": instance.pk}, {"$set": members})
        return
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE {instance._meta.db_table} SET {connection.ops.quote_name(name)} = %s"
            " WHERE id = %s",
            [value, instance.pk],
        )


class FarKeys:
    """Stands for a KMS: counts how often it is asked."""

    local = False
    asked = 0
    keys = entry("a")

    def load(self, name: str) -> Keyring:
        type(self).asked += 1
        return parse_keyring(self.keys, name)
