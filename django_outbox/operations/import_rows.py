"""Import the unsent rows of another outbox table as events.

For each batch, one transaction locks the rows, enqueues their events and deletes the rows. An
interruption therefore neither loses nor duplicates a row. Rows that another process has locked,
such as the old relay while it sends them, are skipped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from django.db.models import QuerySet

from django_outbox.databases import database_for, outbox_alias
from django_outbox.exceptions import ImportStopped, RefusedMessage
from django_outbox.foundation.logs import raised_at
from django_outbox.foundation.logs.error_details import error_summary
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage
from django_outbox.producer import Event, enqueue_many

#: The number of rows that are imported in one transaction.
_BATCH: Final = 500


def import_rows(
    rows: QuerySet[Any], event_of: Callable[[Any], object], progress: Callable[[int], object]
) -> int:
    """Enqueue an event for each row, delete the row, and return the number of imported rows.

    :param rows: The rows to import. An unordered queryset is imported in primary key order.
    :param event_of: A function that converts a row to an ``Event``.
    :param progress: A function that is called after each batch with the total so far.
    :raises ImportStopped: If a row cannot be imported. Earlier batches stay committed.
    """
    database = database_for(outbox_alias())
    alias, rows = database.alias, _in_order(rows, database.alias)
    can_skip = database.connection.features.has_select_for_update_skip_locked
    done = 0
    while True:
        with database.atomic():
            batch = list(rows.select_for_update(skip_locked=can_skip)[:_BATCH])
            if not batch:
                return done
            _enqueue(batch, event_of)
            for row in batch:
                # Delete the rows one by one. Given a list of keys, MySQL scans a small table in
                # full and waits for rows that other transactions have locked.
                rows.model._base_manager.using(alias).filter(pk=row.pk).delete()
        done += len(batch)
        progress(done)


def check_rows(
    rows: QuerySet[Any], event_of: Callable[[Any], object], progress: Callable[[int], object]
) -> int:
    """Convert each row with ``event_of`` as a dry run of ``import_rows()``, and return the number of rows.

    Nothing is enqueued or deleted, and payloads are not validated against their schemas.

    :raises ImportStopped: If a row cannot be converted, or the rows are not in the outbox's
        database.
    """
    number = 0
    for _event in _events(_in_order(rows, outbox_alias()).iterator(_BATCH), event_of):
        number += 1
        progress(number)
    return number


def _in_order(rows: QuerySet[Any], alias: str) -> QuerySet[Any]:
    """Return the rows in the order of the import. Raise ``ImportStopped`` if they are in another database."""
    theirs = rows.select_for_update().db  # The alias of using(), or else the router's for writing.
    if theirs != alias:
        raise ImportStopped(
            f"{rows.model._meta.label} is in the database {theirs!r} and the outbox in"
            f" {alias!r}, so its rows cannot be moved in one transaction. Let your previous"
            " relay send the remaining rows."
        )
    return rows.using(alias) if rows.ordered else rows.using(alias).order_by("pk")


def _enqueue(batch: Sequence[Any], event_of: Callable[[Any], object]) -> None:
    __traceback_hide__ = True
    try:
        enqueue_many(_events(batch, event_of))
    except RefusedMessage as refused:
        # The database reports a duplicate message id without the row, so the position may be None.
        at, refused.position = refused.position, None
        row = f"A row of {batch[0]._meta.label}" if at is None else _name(batch[at])
        raise ImportStopped(f"{row} was converted to an invalid event: {refused}") from refused


def _events(batch: Iterable[Any], event_of: Callable[[Any], object]) -> Iterator[Event]:
    for row in batch:
        if isinstance(row, OutboxMessage) and row.kind == Kind.RECEIVED:
            raise ImportStopped(
                f"{_name(row)} was received from another service, and would become an event of this"
                ' project. Leave such rows out with exclude(kind="received").'
            )
        try:
            event = event_of(row)
        except Exception as error:  # it is the user's code
            what = f"{error_summary(error)} was raised ({raised_at(error)})"
            raise ImportStopped(
                f"{_name(row)} could not be converted to an event: {what}."
            ) from error
        if not isinstance(event, Event):
            what = f"the function returned {type(event).__name__} instead of an Event"
            raise ImportStopped(f"{_name(row)} could not be converted to an event: {what}.")
        yield event


def _name(row: Any) -> str:
    return f"{row._meta.label} {row.pk}"
