"""Documents in the place of rows: their collections and indexes, and what MongoDB does not fill in.

A document has a member for each column of its model, so querysets work on it. MongoDB gives neither numbers
as ids, nor defaults, nor the time of its own clock to an INSERT.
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

#: The apps whose models stand in MongoDB as documents of ours.
APPS = ("django_outbox", "django_outbox.encryption")
#: Holds the last message's number, and whose turn it is.
STATE = "django_outbox_state"


# Collections.


def install() -> None:
    """Wrap the methods with which the backend finds collections and inserts into them."""
    compat.wrap(compat.Method.GET_COLLECTION, _get_collection)
    compat.wrap(compat.Method.MIGRATABLE_MODELS, _models_with_collections)
    compat.wrap(compat.Method.INSERT, _insert)


def _get_collection(connection: Any, get: Callable[..., Any], name: str, **options: Any) -> Any:
    """Read our collections from the primary and write them durably, also outside a transaction.

    A secondary may lag, so it would show a message as pending that is published, or miss a reservation.
    """
    if name in _collection_names():
        options.setdefault("read_preference", ReadPreference.PRIMARY)
        options.setdefault("write_concern", durable_write_concern(connection))
    return get(connection, name, **options)


def _insert(compiler: Any, insert: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Raise Django's errors for our collections. The backend lets pymongo's through if a failover interrupts."""
    __traceback_hide__ = True
    is_ours = compat.inserted_table(compiler) in _collection_names()
    with database_errors() if is_ours else nullcontext():
        return insert(compiler, *args, **kwargs)


@cache
def _collection_names() -> frozenset[str]:
    configs = (each for each in apps.get_app_configs() if each.name in APPS)
    tables = (model._meta.db_table for config in configs for model in config.get_models())
    return frozenset((STATE, *tables))


def make_collections(sender: AppConfig, using: str, **kwargs: Any) -> None:
    """Make the app's collections and indexes where they are missing (Django's ``post_migrate``)."""
    connection: Any = connections[using]
    if connection.vendor != "mongodb":
        return
    with database_errors():
        database = connection.database
        known = set(database.list_collection_names())
        names = {model._meta.db_table: list(_indexes(model)) for model in sender.get_models()}
        # An INSERT in a transaction would have to make them, and conflict with others that do.
        for name in {STATE, *names} - known:
            database.create_collection(name)
        for name, indexes in names.items():
            database[name].create_indexes(indexes)


def _models_with_collections(
    introspection: Any, migratable: Callable[[Any], Iterable[type[Model]]]
) -> Iterator[type[Model]]:
    """Yield the models that ``flush`` empties. Django would skip ours, because no migration creates them."""
    yield from migratable(introspection)
    for config in apps.get_app_configs():
        if config.name in APPS:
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
        # As on MySQL: MongoDB's planner uses a partial index for few of the conditions that Django writes.
        fields = index.mysql_fields if isinstance(index, VendorIndex) else index.fields
        if fields:
            yield _index(model, index.name, fields)


def _index(model: Any, name: str, fields: Any, *, unique: bool = False) -> IndexModel:
    columns = [(model._meta.get_field(field).column, ASCENDING) for field in fields]
    return IndexModel(columns, name=name, unique=unique)


# Ids and times.


class Numbers(NamedTuple):
    """What new messages get from the server: their ids, one after the other, and the time."""

    first: int
    now: datetime


def take_numbers(connection: Any, count: int) -> Numbers:
    """The next ids of messages. Not part of the transaction that is open, which conflicts with no other by it.

    They go up like those of a sequence, so who has seen a change that was committed gets a later one than its
    events have. And they stay ahead of the cluster's clock, in microseconds: a server that takes over after a
    crash may not know the last ones, and is seconds later.
    """
    clock = {"$multiply": [{"$tsSecond": "$$CLUSTER_TIME"}, 1_000_000]}
    last = {"$add": [{"$max": ["$last", clock]}, count]}
    # The clock makes up for the majority, which would take milliseconds to agree.
    state = connection.get_collection(STATE, write_concern=WriteConcern(w=1))
    found = state.find_one_and_update(
        {"_id": "messages"},
        [{"$set": {"last": last, "now": "$$NOW"}}],
        upsert=True,
        return_document=ReturnDocument.AFTER,
    )
    return Numbers(found["last"] - count + 1, found["now"])


def defaults(model: Any, connection: Any) -> dict[str, Any]:
    """What an INSERT fills in elsewhere, by column, as it is stored; without ids and times."""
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


# What the ORM saves.


def fill_in(sender: type[Model], instance: Any, using: str, **kwargs: Any) -> None:
    """Give a new instance its id, and the values that only the database could know (``pre_save``)."""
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
    """Take back what Django has taken for the instance's id: the document's own (``post_save``)."""
    instance.pk = vars(instance._state).pop("outbox_id", instance.pk)


def _computed(
    model: type[Model], expressions: Mapping[str, Any], connection: Any
) -> dict[str, Any]:
    """The values of the expressions, none of which looks at a document."""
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
