"""The dead letters of messages that a Celery worker could not store as events.

They are in the table on every broker, and a requeue stores them without sending them anywhere.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.events.received_call import ReceivedCall
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.discovery import project_tasks
from django_outbox.databases import outbox_alias, supports_deliveries
from django_outbox.databases.errors import is_unfit_value
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.exceptions import (
    DeadLettersUnavailable,
    InvalidPayload,
    MalformedMessage,
    MessageTooLarge,
)
from django_outbox.foundation.logs import class_name
from django_outbox.tenants import in_served_outbox
from django_outbox.transports.dead_letters import (
    DeadLetter,
    RawLetter,
    SendBack,
    Visit,
    dead_letter_queue_of,
)

NEEDS_SQL: Final = (
    "a consumer task needs deliveries, which MongoDB cannot store. Send the event to a queue that"
    " outbox_consume reads"
)


class CeleryDeadLetters:
    """The ``LetterOrigin`` of these dead letters, of which no broker has any."""

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter queues of the named queues, which may be dead-letter queues themselves."""
        return tuple(dead_letter_queue_of(name.removesuffix(".dead")) for name in names)

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from its data in the database."""
        return ReceivedCall.restored(raw).letter()

    @contextmanager
    def returning(self, queue: str) -> Iterator[SendBack]:
        """Yield a function that stores dead letters as events."""
        if not supports_deliveries():
            raise DeadLettersUnavailable(f"Cannot requeue from {queue!r}: {NEEDS_SQL}.")
        project_tasks()  # Only the task modules say which consumer a task's name stands for.
        store_consumers()
        yield _store_all


def _store_all(letters: Sequence[RawLetter], visit: Visit) -> Sequence[int]:
    __traceback_hide__ = True
    stored = []
    for position, raw in enumerate(letters):
        try:
            _store(ReceivedCall.restored(raw).without_times())
        except (MalformedMessage, InvalidPayload, MessageTooLarge) as error:
            visit.refused[str(error)] += 1
        except DatabaseError as error:
            if not is_unfit_value(error):
                visit.interruption = f"the database raised {class_name(error)}"
                break
            visit.refused["the database cannot store it"] += 1
        else:
            stored.append(position)
    return stored


def _store(call: ReceivedCall) -> None:
    __traceback_hide__ = True
    if arrival := call.arrival(project_app()):
        with in_served_outbox():
            inbox = DurableInbox(outbox_alias(), letter_ids={call.letter().id})
            while not inbox.store([arrival]):
                pass
