"""Read and rewrite the events in the dead letters that were moved to the database."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message, read_json
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.dead_letters.content import content_of, raw_in
from django_outbox.operations.dead_letters.queues import dead_letter_queues
from django_outbox.operations.dead_letters.reading import event_in
from django_outbox.producer.validation import write_json
from django_outbox.transports.dead_letters import DeadLetter, LetterOrigin, RawLetter


@dataclass(frozen=True, slots=True)
class StoredEvent:
    """A stored dead letter and the event in it."""

    row: StoredDeadLetter
    message: Message
    raw: RawLetter = field(repr=False)
    body: bytes = field(repr=False)
    """The body of the broker's message. It is the payload, or an envelope that contains the payload."""

    def with_payload(self, payload: Any) -> RawLetter | None:
        """Return a copy of the broker's raw message in which ``payload`` replaces the event's payload.

        Return None if the old payload cannot be found in the message's body. Nothing is saved.
        """
        __traceback_hide__ = True
        try:
            holder = [read_json(self.body.decode())]
            if not _replace(holder, read_json(self.message.body), payload):
                return None
            body = write_json(holder[0]).encode(errors="backslashreplace")
        except ValueError, RecursionError:
            return None
        return [(name, body if value == self.body else value) for name, value in self.raw]

    def save(self, payload: Any, using: str) -> None:
        """Replace the payload in the dead letter's row, unless it was requeued or discarded meanwhile.

        The caller must have checked that ``with_payload(payload)`` does not return None.
        """
        __traceback_hide__ = True
        raw = self.with_payload(payload)
        assert raw is not None  # noqa: S101 - the caller has checked it
        content = content_of(raw, self.row.fingerprint)
        rows = StoredDeadLetter.objects.using(using).filter(status=DeadLetterStatus.DEAD)
        rows.filter(pk=self.row.pk).update(content=content)


def stored_events(rows: Iterable[StoredDeadLetter], unread: list[int]) -> Iterator[StoredEvent]:
    """Yield the event in each row, and skip the rows that contain something else, such as a task.

    Even an oversized event is parsed, because an erasure must find it. For ``unread``, see ``stored_letters()``.
    """
    __traceback_hide__ = True
    for row, raw, letter in stored_letters(rows, unread):
        try:
            message = event_in(letter, letter.body)
            read_json(message.body)
        except MalformedMessage, ValueError, RecursionError:
            continue
        yield StoredEvent(row, message, raw, letter.body)


def stored_letters(
    rows: Iterable[StoredDeadLetter], unread: list[int]
) -> Iterator[tuple[StoredDeadLetter, RawLetter, DeadLetter]]:
    """Yield each row with its content and its dead letter.

    The id of a row is appended to ``unread`` if its content cannot be decrypted, or if its queue is no
    longer in the settings.
    """
    __traceback_hide__ = True
    stores: dict[str, LetterOrigin | None] = {}
    for row in rows:
        if row.queue not in stores:
            known = dead_letter_queues([row.queue]).values()
            stores[row.queue] = next((each.store for each in known if each.key == row.queue), None)
        store = stores[row.queue]
        raw = None
        with suppress(EncryptionError):
            raw = raw_in(row)
        if raw is None or store is None:
            unread.append(row.pk)
            continue
        yield row, raw, store.restore(raw)


def _replace(holder: Any, old: Any, new: Any) -> bool:
    """Replace each value that equals ``old`` with ``new``, at any depth of a JSON object or array.

    Return whether any was found.
    """
    __traceback_hide__ = True
    is_found = False
    for key, value in list(holder.items() if isinstance(holder, dict) else enumerate(holder)):
        if value == old:
            holder[key] = new
            is_found = True
        elif isinstance(value, dict | list):
            is_found |= _replace(value, old, new)
    return is_found
