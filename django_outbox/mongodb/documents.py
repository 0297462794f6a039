"""Store this package's models as MongoDB documents, and create their collections and indexes.

A document has one field for each column of its model, so querysets work on it. Unlike a SQL
database, MongoDB does not give a new document an integer id, default values or the current time.
This module sets them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple

from django.apps import AppConfig, apps
from django.db import connections, router
from django.db.models import Model, UniqueConstraint
from django.db.models.functions import Now
from pymongo import ASCENDING, IndexModel, ReadPreference, ReturnDocument, WriteConcern

from django_outbox.databases.clock import as_model_value
from django_outbox.databases.indexes import VendorIndex
from django_outbox.mongodb import compat
from django_outbox.mongodb.sessions import database_errors, durable_write_concern

#: The apps whose collections this module manages.
APPS = ("django_outbox", "django_outbox.encryption")
#: The name of the collection that stores the last message id and the locks.
STATE = "django_outbox_state"


# Collections.


def install() -> None:
    """Patch django-mongodb-backend so that it handles this package's collections safely.

    They get durable read and write options, ``flush`` empties them, and failed inserts raise
    Django's exceptions.
    """
    compat.wrap(compat.Method.GET_COLLECTION, _get_collection)
    compat.wrap(compat.Method.MIGRATABLE_MODELS, _models_with_collections)
    compat.wrap(compat.Method.INSERT, _insert)


def own_apps() -> list[AppConfig]:
    """Return those of ``APPS`` that are installed."""
    return [each for each in apps.get_app_configs() if each.name in APPS]


def _get_collection(connection: Any, get: Callable[..., Any], name: str, **options: Any) -> Any:
    """Return a collection, with safe read and write options if it belongs to this package.

    Reads go to the primary and writes survive a failover, even outside a transaction. A secondary
    may lag, so it could, for example, show a published message as pending.
    """
    if name in _collection_names():
        options.setdefault("read_preference", ReadPreference.PRIMARY)
        options.setdefault("write_concern", durable_write_concern(connection))
    return get(connection, name, **options)


def _insert(compiler: Any, insert: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run the insert, and convert pymongo's errors to Django's for this package's collections.

    django-mongodb-backend does not convert the error if a failover interrupts an insert.
    """
    __traceback_hide__ = True
    is_ours = compat.inserted_table(compiler) in _collection_names()
    with database_errors() if is_ours else nullcontext():
        return insert(compiler, *args, **kwargs)


@cache
def _collection_names() -> frozenset[str]:
    tables = (model._meta.db_table for config in own_apps() for model in config.get_models())
    return frozenset((STATE, *tables))


def make_collections(sender: AppConfig, using: str, **kwargs: Any) -> None:
    """Create the app's missing collections and indexes. This is a ``post_migrate`` receiver."""
    connection: Any = connections[using]
    if connection.vendor != "mongodb":
        return
    # A migration that is not applied yet would fail if the collection that it creates existed.
    migrated = {model._meta.label for model in kwargs.get("apps", apps).get_models()}
    models = [
        model
        for model in sender.get_models()
        if model._meta.label in migrated or not model._meta.can_migrate(connection)
    ]
    with database_errors():
        database = connection.database
        known = set(database.list_collection_names())
        names = {model._meta.db_table: list(_indexes(model)) for model in models}
        # Otherwise the first insert would create the collection in its transaction, and conflict
        # with other transactions that do the same.
        for name in {STATE, *names} - known:
            database.create_collection(name)
        for name, indexes in names.items():
            database[name].create_indexes(indexes)


def _models_with_collections(
    introspection: Any, migratable: Callable[[Any], Iterable[type[Model]]]
) -> Iterator[type[Model]]:
    """Yield the models whose collections ``flush`` empties, including this package's models.

    Django would skip this package's models, because no migration creates their collections.
    """
    yield from migratable(introspection)
    for config in own_apps():
        yield from router.get_migratable_models(config, introspection.connection.alias)


def _indexes(model: type[Model]) -> Iterator[IndexModel]:
    meta: Any = model._meta
    for field in meta.local_concrete_fields:
        if field.unique or field.db_index:
            yield IndexModel([(field.column, ASCENDING)], unique=field.unique)
    for constraint in meta.constraints:
        if isinstance(constraint, UniqueConstraint):
            yield _index(model, constraint.name, constraint.fields, unique=True)
    for index in meta.indexes:
        # Use the same full indexes as on MySQL, because MongoDB can use a partial index for only a
        # few of the filters that Django generates.
        fields = index.mysql_fields if isinstance(index, VendorIndex) else index.fields
        if fields:
            yield _index(model, index.name, fields)


def _index(model: Any, name: str, fields: Any, *, unique: bool = False) -> IndexModel:
    columns = [(model._meta.get_field(field).column, ASCENDING) for field in fields]
    return IndexModel(columns, name=name, unique=unique)


# Ids and times.


class Numbers(NamedTuple):
    """The result of reserving ids for new rows: the first id, and the server's current time."""

    first: int
    now: datetime


def take_numbers(connection: Any, count: int) -> Numbers:
    """Reserve ``count`` consecutive ids for new rows, and return the first id and the server's time.

    The ids are reserved outside the open transaction, so that transactions do not conflict over the
    counter. Ids increase like those of a SQL sequence. A transaction that has seen a committed
    change therefore gets higher ids than the events of that change.

    The counter never falls behind the cluster's clock in microseconds. After a crash, the new
    primary may not know the latest ids, but it does not reuse them, because the clock has advanced
    by seconds.
    """
    clock = {"$multiply": [{"$tsSecond": "$$CLUSTER_TIME"}, 1_000_000]}
    last = {"$add": [{"$max": ["$last", clock]}, count]}
    # Do not wait milliseconds for a majority of the servers. The clock already prevents the reuse
    # of ids after a failover.
    state = connection.get_collection(STATE, write_concern=WriteConcern(w=1))
    found = state.find_one_and_update(
        {"_id": "messages"},
        [{"$set": {"last": last, "now": "$$NOW"}}],
        upsert=True,
        return_document=ReturnDocument.AFTER,
    )
    return Numbers(found["last"] - count + 1, found["now"])


def defaults(model: Any, connection: Any) -> dict[str, Any]:
    """Return the default value of each of the model's columns, in the form that MongoDB stores.

    A column without a default gets None. The primary key and the columns that default to the
    current time are left out.
    """
    return {
        field.column: field.get_db_prep_save(_default(field), connection)
        for field in model._meta.local_concrete_fields
        if not (field.primary_key or isinstance(field.db_default, Now))
    }


def _default(field: Any) -> Any:
    if field.has_default():
        return field.get_default()
    if field.has_db_default():
        return field.db_default
    return None


# Signal receivers for instances that are saved through the ORM.


def fill_in(sender: type[Model], instance: Any, using: str, **kwargs: Any) -> None:
    """Set the id and the database defaults of a new instance before it is saved to MongoDB.

    This is a ``pre_save`` receiver. It does nothing on other databases.
    """
    connection: Any = connections[using]
    if connection.vendor != "mongodb" or not instance._state.adding:
        return
    with database_errors():
        if instance.pk is None:
            instance.pk = take_numbers(connection, 1).first
        instance._state.outbox_id = instance.pk
        values = {
            field.attname: getattr(instance, field.attname)
            for field in sender._meta.concrete_fields
        }
        expressions = {
            name: value for name, value in values.items() if hasattr(value, "resolve_expression")
        }
        if expressions:
            vars(instance).update(_computed(sender, expressions, connection))


def keep_id(sender: type[Model], instance: Any, **kwargs: Any) -> None:
    """Restore the instance's integer id, which Django has replaced with MongoDB's ``_id``.

    This is a ``post_save`` receiver.
    """
    instance.pk = vars(instance._state).pop("outbox_id", instance.pk)


def _computed(
    model: type[Model], expressions: Mapping[str, Any], connection: Any
) -> dict[str, Any]:
    """Evaluate Django expressions such as ``Now()`` on the server, and return the values by name.

    The expressions must not refer to fields of a document.
    """
    members = {
        name: compat.expression_of(model, expression, connection)
        for name, expression in expressions.items()
    }
    pipeline: list[dict[str, Any]] = [{"$documents": [{}]}, {"$project": members}]
    primary = connection.database.with_options(read_preference=ReadPreference.PRIMARY)
    [found] = primary.aggregate(pipeline)
    return {
        name: as_model_value(value) if isinstance(value, datetime) else value
        for name, value in found.items()
    }
