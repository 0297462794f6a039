"""All uses of private APIs of django-mongodb-backend and of Django's query compiler on MongoDB.

The backend has no hooks for transaction options, generated fields or collections that no migration
creates, and no public way to turn a queryset into a pipeline. Each use has a test in
tests/integration/databases/test_compat.py, which fails when a new release changes what this module
relies on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from functools import cache, partialmethod
from typing import Any

from django.core.exceptions import FullResultSet
from django.db.models import Model, QuerySet
from django.db.models.sql import Query
from django_mongodb_backend.base import DatabaseWrapper
from django_mongodb_backend.compiler import SQLInsertCompiler, SQLUpdateCompiler
from django_mongodb_backend.introspection import DatabaseIntrospection
from django_mongodb_backend.schema import DatabaseSchemaEditor

from django_outbox.foundation.libraries.guards import needs
from django_outbox.foundation.libraries.names import MONGODB

# Methods that are wrapped.


class Method(Enum):
    """The methods of django-mongodb-backend that this app wraps.

    Each value holds the class, the method's name and the parameters that the wrapper expects.
    """

    # sessions.py: the options of transactions, and failed commits.
    START_TRANSACTION = DatabaseWrapper, "start_transaction_mongo", ()
    COMMIT = DatabaseWrapper, "commit_mongo", ()
    VALIDATE_NO_ATOMIC_BLOCK = DatabaseWrapper, "validate_no_atomic_block", ()
    # producer/packed.py: the options of our collections, and ``flush``.
    GET_COLLECTION = DatabaseWrapper, "get_collection", ("name", "kwargs")
    MIGRATABLE_MODELS = DatabaseIntrospection, "get_migratable_models", ()
    # tags.py: blind indexes. producer/packed.py also wraps INSERT, for its errors.
    EXECUTE_INSERT = SQLInsertCompiler, "execute_sql", ("returning_fields",)
    INSERT = SQLInsertCompiler, "insert", ("docs", "returning_fields")
    UPDATE = SQLUpdateCompiler, "update", ("criteria", "pipeline")
    ADD_FIELD = DatabaseSchemaEditor, "add_field", ("model", "field")
    ALTER_FIELD = DatabaseSchemaEditor, "alter_field", ("model", "old_field", "new_field", "strict")


#: The backend's own implementation of each method that has been wrapped.
originals: dict[Method, Callable[..., Any]] = {}


@cache
@needs(MONGODB)
def wrap(method: Method, wrapper: Callable[..., Any]) -> None:
    """Patch a backend method to call ``wrapper(self, wrapped, *args, **kwargs)`` instead.

    ``wrapped`` is the previous implementation. Installing the same wrapper again does nothing.
    """
    owner, name, _parameters = method.value
    wrapped = getattr(owner, name)
    originals.setdefault(method, wrapped)
    setattr(owner, name, partialmethod(wrapper, wrapped))


# Sessions.


def session_of(connection: Any) -> Any:
    """Return the pymongo session of the connection's open transaction, or None."""
    return connection.session


def discard_session(connection: Any) -> None:
    """End the connection's session, so that the next ``atomic()`` starts a new transaction."""
    if connection.session is not None:
        connection.session.end_session()
        connection.session = None


def client_of(connection: Any) -> Any:
    """Return the connection's ``MongoClient``."""
    return connection.database.client


# Queries.


def pipeline_of(rows: QuerySet[Any, Any]) -> list[dict[str, Any]]:
    """Return the aggregation pipeline that the backend would run for the queryset."""
    compiler: Any = rows.query.get_compiler(rows.db)
    compiler.pre_sql_setup()
    pipeline: list[dict[str, Any]] = compiler.build_query(compiler.columns).get_pipeline()
    return pipeline


def match_of(rows: QuerySet[Any, Any]) -> list[dict[str, Any]]:
    """Return the queryset's filters as a list of one ``$match`` stage, or [] if it has none."""
    compiler: Any = rows.query.get_compiler(rows.db)
    where: Any = rows.query.where
    try:
        return [{"$match": where.as_mql(compiler, compiler.connection)}]
    except FullResultSet:
        return []


def expression_of(model: type[Model], expression: Any, connection: Any) -> Any:
    """Translate a Django expression on the model's own fields to a MongoDB aggregation expression."""
    query = Query(model, alias_cols=False)
    resolved = expression.resolve_expression(query, allow_joins=False)
    return resolved.as_mql(query.get_compiler(connection=connection), connection, as_expr=True)


def inserted_table(compiler: Any) -> str:
    """Return the name of the collection that an insert compiler writes to."""
    return str(compiler.query.model._meta.db_table)


def inserted_fields(compiler: Any) -> list[Any]:
    """Return the fields that an insert compiler writes."""
    return list(compiler.query.fields)


def set_inserted_fields(compiler: Any, fields: Iterable[Any]) -> None:
    """Replace the fields that an insert compiler writes."""
    compiler.query.fields = list(fields)


def updated_fields(compiler: Any) -> list[Any]:
    """Return the fields that an update compiler writes."""
    return [field for field, _model, _value in compiler.query.values]
