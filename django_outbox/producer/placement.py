"""Choose the outbox for a message, and refuse it if the business transaction is in another database."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache
from typing import Final, NoReturn

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model

from django_outbox.conf import outbox_settings
from django_outbox.databases import (
    Choice,
    Database,
    chosen,
    compat,
    current_outbox,
    database_for,
    is_secondary,
    outbox_alias,
    routed_alias,
    set_to,
)
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import other_owner
from django_outbox.encryption.databases import server_is_replica
from django_outbox.exceptions import WrongDatabase

_UNCHANGED: Final = nullcontext()


@contextmanager
def using_outbox(alias: str) -> Iterator[None]:
    """Write the block's events, Django tasks, Celery calls and mail to the outbox in this database.

    The block does not open a transaction. Use it together with ``transaction.atomic(using=alias)``.

    :param alias: One of ``OUTBOX["DATABASES"]``.
    :raises WrongDatabase: The alias is not listed there, so no relay would publish the messages.
    """
    listed = outbox_settings().databases
    if alias not in listed and alias not in (outbox_alias(), routed_alias()):
        raise WrongDatabase(
            f"The database {alias!r} has no outbox. Add it to OUTBOX['DATABASES'], or use one of these:"
            f" {', '.join(listed or [outbox_alias()])}."
        )
    with set_to(chosen, Choice(alias, is_named=True)):
        yield


def named(using: str | None) -> AbstractContextManager[None]:
    """Return ``using_outbox(using)``, or a block that changes nothing if ``using`` is None."""
    return _UNCHANGED if using is None else using_outbox(using)


def database_to_write() -> Database:
    """Return the database of the outbox for a new task, call or mail. Call this before opening a transaction for it.

    :raises WrongDatabase: Another outbox has a transaction too, and nothing says which is meant. Or as in
        ``database_for_event()``.
    """
    database = database_for_event()
    listed = outbox_settings().databases
    if len(listed) > 1 and current_outbox() is None and not is_secondary(database.alias):
        for alias in listed:
            if alias != database.alias and _has_own_transaction(connections[alias]):
                _refuse(database.alias, alias, "another open transaction")
    return database


def database_for_event() -> Database:
    """Return the database of the outbox for a new event, whose aggregate can still reveal a mistake.

    :raises WrongDatabase: The named outbox belongs to a tenant that is not active, or as in
        ``database_to_change()``.
    """
    choice = chosen.get()
    if choice and choice.is_named:
        owner = other_owner(choice.alias)
        if owner is not None:
            raise WrongDatabase(
                f"The outbox in the database {choice.alias!r} belongs to the tenant {owner!r}, which is"
                f" not active. Activate {owner!r} around the call, so that the message is handled in"
                " that tenant."
            )
    return database_to_change()


def database_to_change() -> Database:
    """Return the database of the outbox whose messages are to be written or cancelled.

    :raises WrongDatabase: Only another database has a transaction.
    """
    database = database_for(outbox_alias())
    if _needs_check() and not has_transaction(database.connection):
        for other in connections.all(initialized_only=True):
            if has_transaction(other) and not (_is_replica(other.alias) or _is_ending(other)):
                _refuse(database.alias, other.alias, "the open transaction")
    return database


def check_aggregate(aggregate: object, alias: str) -> None:
    """Raise ``WrongDatabase`` if the aggregate is a row of another database than ``alias``."""
    if not isinstance(aggregate, Model) or aggregate._state.db in (alias, None):
        return
    if not _needs_check():
        return
    other = aggregate._state.db
    if other not in outbox_settings().databases:  # The row may have been read from a replica.
        other = router.db_for_write(type(aggregate), instance=aggregate)
        other = connections[other].settings_dict["TEST"].get("MIRROR") or other
    if other != alias and not database_for(alias).is_same_as(other) and not _is_replica(other):
        _refuse(alias, other, f"its aggregate ({aggregate._meta.label})")


def _needs_check() -> bool:
    if len(connections.settings) == 1:
        return False
    choice = chosen.get()
    return choice is None or not choice.is_named


def has_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection has a transaction, apart from that of a ``TestCase``."""
    if not uses_sql(connection):
        return database_for(connection.alias).is_in_transaction
    if compat.in_atomic_block(connection):
        return compat.blocks_outside_tests(connection) > 0
    return connection.connection is not None and not compat.autocommits(connection)


def _has_own_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection has another transaction than that of ``ATOMIC_REQUESTS``."""
    return has_transaction(connection) and not _has_only_the_requests(connection)


def _has_only_the_requests(connection: BaseDatabaseWrapper) -> bool:
    is_of_request = connection.settings_dict["ATOMIC_REQUESTS"]
    return bool(is_of_request) and compat.blocks_outside_tests(connection) == 1


def _is_ending(connection: BaseDatabaseWrapper) -> bool:
    """Return whether this is only an ``ATOMIC_REQUESTS`` transaction, and another database has committed."""
    return _has_only_the_requests(connection) and runs_commit_hooks()


def runs_commit_hooks(connection: BaseDatabaseWrapper | None = None) -> bool:
    """Return whether the caller is an ``on_commit`` callback of this connection, or by default of any.

    This inspects the stack, which is acceptable because it only runs before a problem is reported.
    Django has a flag for the same purpose, but the flag stays set after a callback has raised.
    """
    hooks = getattr(BaseDatabaseWrapper.run_and_clear_commit_hooks, "__code__", None)
    return any(
        frame.f_code is hooks and connection in (None, frame.f_locals.get("self"))
        for frame, _ in traceback.walk_stack(None)
    )


def _is_replica(alias: str) -> bool:
    if alias in outbox_settings().databases:
        return False
    with suppress(DatabaseError):
        is_test_mirror = bool(connections[alias].settings_dict["TEST"].get("MIRROR"))
        return is_test_mirror or _is_standby(alias)
    return False


@cache
def _is_standby(alias: str) -> bool:
    connection = connections[alias]
    return connection.connection is not None and server_is_replica(connection)


def _refuse(alias: str, other: str, what: str) -> NoReturn:
    listed = outbox_settings().databases
    problem = (
        f"A message goes to the outbox in the database {alias!r}, but {what} is in {other!r}, so they"
        " cannot commit or roll back together."
    )
    advice = f"Wrap the call in using_outbox({other!r})."
    if other not in listed:
        advice = f"Add {other!r} to OUTBOX['DATABASES']. {advice}"
    elif alias == current_outbox():
        advice = (
            f"This code works for {alias!r}, so open its transaction with"
            f" atomic(using=current_outbox()), or else wrap the call in using_outbox({other!r})."
        )
    advice += f" If this is intended, use using_outbox({alias!r})."
    raise WrongDatabase(f"{problem} {advice}")
