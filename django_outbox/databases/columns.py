"""The types of columns: a message's status, the reason for a discard, and model fields that adapt to each database.

Migrations import this module, so do not move it.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BooleanField, CharField, JSONField, TextChoices, TextField
from django.db.models.lookups import Exact
from django.utils.translation import gettext_lazy as _

from django_outbox.databases import compat
from django_outbox.databases.mysql_json import JSONText

if TYPE_CHECKING:
    _BooleanField = BooleanField[bool, bool]
    _CharField = CharField[str, str]
    _OptionalCharField = CharField[str | None, str | None]
    _TextField = TextField[str, str]
    _OptionalTextField = TextField[str | None, str | None]
else:
    # They are generic only in the type stubs.
    _BooleanField = BooleanField
    _CharField = CharField
    _OptionalCharField = CharField
    _TextField = TextField
    _OptionalTextField = TextField


def exact_collation(connection: BaseDatabaseWrapper) -> str:
    """Return the collation of MySQL or MariaDB in which only identical strings are equal."""
    return "utf8mb4_nopad_bin" if compat.is_mariadb(connection) else "utf8mb4_0900_bin"


class Status(TextChoices):
    """The stored status of a message or a delivery. Only their ``lifecycle`` modules change it."""

    PENDING = "pending", _("pending")
    """Due now or later, paused, or leased by a relay or a worker."""
    BLOCKED = "blocked", _("blocked")
    """The delivery waits for an earlier one of the same aggregate to the same destination."""
    PUBLISHED = "published", _("published")
    """The message has been handed to a broker, or has got its deliveries."""
    DONE = "done", _("done")
    """The delivery has succeeded."""
    DEAD = "dead", _("dead")
    DISCARDED = "discarded", _("discarded")


#: The statuses that each of the two tables can have.
MESSAGE_STATUSES = (Status.PENDING, Status.PUBLISHED, Status.DEAD, Status.DISCARDED)
DELIVERY_STATUSES = (Status.PENDING, Status.BLOCKED, Status.DONE, Status.DEAD, Status.DISCARDED)


class LastAttempt(TextChoices):
    """What a relay must know about the last attempt to publish a message. Usually, there is nothing."""

    NOT_COUNTED = "not_counted", _("not counted")
    """An outage or a postponement has ended it. ``attempts`` includes it, but ``MAX_ATTEMPTS`` does not.

    The row cannot go back to zero attempts, because only a row with an attempt blocks its aggregate.
    """
    SUSPECT = "suspect", _("suspect")
    """Its lease has expired, so it is not counted either. The message may have crashed the relay."""
    ALONE = "alone", _("published alone")
    """A suspect message is being published alone. If this lease expires too, the attempt counts."""


class IndexedBooleanField(_BooleanField):
    """A ``BooleanField`` that every database can look up in an index."""


@IndexedBooleanField.register_lookup
class _Is(Exact):
    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        # Django would write "NOT column", for which SQLite uses no index.
        column, params = self.process_lhs(compiler, connection)
        return f"{column} = {'TRUE' if self.rhs else 'FALSE'}", params

    def as_mql(self, compiler: Any, connection: BaseDatabaseWrapper, as_expr: bool = False) -> Any:
        """Return the condition for django-mongodb-backend. A document without the field has False."""
        column = self.lhs.as_mql(compiler, connection, as_expr=as_expr)
        if as_expr:
            return {"$eq" if self.rhs else "$ne": [column, True]}
        return {column: True if self.rhs else {"$in": [False, None]}}


class ExactCharField(_CharField):
    """A ``CharField`` whose values are equal only if they are identical byte for byte.

    Most collations of MySQL and MariaDB treat "ab", "AB", "áb" and "ab " as equal, so two different
    aggregates would be confused. On those databases, this field uses a binary collation without
    padding. On other databases, it is an ordinary ``CharField``.
    """

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        return _compared_exactly(super().db_parameters(connection), connection)


class OptionalExactCharField(_OptionalCharField):
    """The same as ``ExactCharField``, for a column that may be NULL."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        return _compared_exactly(super().db_parameters(connection), connection)


def _compared_exactly(given: Any, connection: BaseDatabaseWrapper) -> dict[str, Any]:
    parameters = _with_all_characters(given, connection)
    if connection.vendor == "mysql":
        parameters["collation"] = exact_collation(connection)
    return parameters


class UnicodeTextField(_TextField):
    """A ``TextField`` that stores every Unicode character, whatever MySQL's default charset is."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        return _with_all_characters(super().db_parameters(connection), connection)


class OptionalTextField(_OptionalTextField):
    """The same as ``UnicodeTextField``, for a column that may be NULL."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> Any:
        return _with_all_characters(super().db_parameters(connection), connection)


def _with_all_characters(given: Any, connection: BaseDatabaseWrapper) -> dict[str, Any]:
    parameters: dict[str, Any] = dict(given)
    if connection.vendor == "mysql":
        parameters["type"] += " CHARACTER SET utf8mb4"
    return parameters


class ExactJSONField(JSONField):
    """A ``JSONField`` that stores numbers unchanged on MongoDB and MySQL.

    On MongoDB the value is stored as JSON text, because documents cannot hold every number or
    nesting depth that JSON allows. For MySQL, see ``mysql_json``. On other databases, and in
    migrations, this field is Django's own ``JSONField``.
    """

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        if connection.vendor == "mongodb" and not hasattr(value, "resolve_expression"):
            return json.dumps(value, cls=self.encoder, ensure_ascii=False)
        return super().get_db_prep_value(value, connection, prepared)

    def get_db_prep_save(self, value: Any, connection: BaseDatabaseWrapper) -> Any:
        saved = super().get_db_prep_save(value, connection)
        is_mysql = connection.vendor == "mysql" and not compat.is_mariadb(connection)
        return JSONText(saved) if is_mysql and isinstance(saved, str) else saved

    def from_db_value(self, value: Any, expression: Any, connection: BaseDatabaseWrapper) -> Any:
        found = super().from_db_value(value, expression, connection)
        return json.loads(found) if connection.vendor == "mongodb" and found is not None else found

    def deconstruct(self) -> Any:
        name, _path, args, kwargs = super().deconstruct()
        return name, "django.db.models.JSONField", args, kwargs


# The reason that an operator gives for discarding a message or a delivery.

#: The maximum number of characters in ``discard_reason``.
_REASON_LENGTH: Final = 500
#: What precedes the reason wherever it is shown beside an error.
DISCARD_LABEL: Final = "discarded: "


def stored_reason(reason: str) -> str | None:
    """Return the value for ``discard_reason``, which is one line, or None if the reason is blank."""
    return " ".join(reason.split())[:_REASON_LENGTH] or None


def with_reason(error: str, reason: str | None) -> str:
    """Return a row's ``last_error`` for people, followed by its ``discard_reason`` on a line of its own."""
    if not reason:
        return error
    return f"{error}\n{DISCARD_LABEL}{reason}" if error else f"{DISCARD_LABEL}{reason}"
