"""Take over what waits in another outbox: each of its rows becomes an event.

A batch is one transaction: its rows are locked, their events written and the rows deleted. So none is lost or
there twice, wherever it ends. Rows that somebody else has locked, as a relay that is sending them may, are
passed over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from django.db import router
from django.db.models import QuerySet

from django_outbox.databases import database_for, outbox_alias
from django_outbox.error_details import error_summary
from django_outbox.exceptions import ImportStopped, RefusedMessage
from django_outbox.logs import raised_at
from django_outbox.producer import Event, enqueue_many

#: Rows in one transaction.
_BATCH: Final = 500


def import_rows(
    rows: QuerySet[Any], event_of: Callable[[Any], object], progress: Callable[[int], object]
) -> int:
    """Enqueue the event that ``event_of`` makes of each row, and delete the row; returns how many.

    In the queryset's order, or by primary key. ``progress`` is told the number after each batch. Raises
    ``ImportStopped`` where a row cannot be taken over; the batches before it stay done.
    """
    database = database_for(outbox_alias())
    alias = database.alias
    theirs = router.db_for_write(rows.model)
    if theirs != alias:
        raise ImportStopped(
            f"{rows.model._meta.label} is in the database {theirs!r} and the outbox in"
            f" {alias!r}, so its rows cannot be moved in one transaction. Let your previous"
            " relay send the remaining rows."
        )
    rows = rows.using(alias) if rows.ordered else rows.using(alias).order_by("pk")
    can_skip = database.connection.features.has_select_for_update_skip_locked
    done = 0
    while True:
        with database.atomic():
            batch = list(rows.select_for_update(skip_locked=can_skip)[:_BATCH])
            if not batch:
                return done
            _enqueue(batch, event_of)
            for row in batch:
                # One by one: for a list of keys MySQL scans a small table, and waits for the locks of others.
                rows.model._base_manager.using(alias).filter(pk=row.pk).delete()
        done += len(batch)
        progress(done)


def _enqueue(batch: Sequence[Any], event_of: Callable[[Any], object]) -> None:
    __traceback_hide__ = True
    try:
        enqueue_many(_events(batch, event_of))
    except RefusedMessage as refused:
        # The database reports a duplicate message id without the row, so the position may be None.
        at, refused.position = refused.position, None
        row = f"A row of {batch[0]._meta.label}" if at is None else _name(batch[at])
        raise ImportStopped(f"{row} was converted to an invalid event: {refused}") from refused


def _events(batch: Sequence[Any], event_of: Callable[[Any], object]) -> Iterator[Event]:
    for row in batch:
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
