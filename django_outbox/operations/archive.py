"""Archive messages before pruning deletes them.

An archive is a callable that receives a batch of ``ArchivedMessage`` objects and returns when it
has stored them. If it raises an exception, no message of the batch is deleted. After a crash
between archiving and deleting, the archive receives the same batch again, and it can detect the
duplicates by message id. Personal fields stay encrypted.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from datetime import datetime
from typing import Any, Protocol

from django.core.files.base import ContentFile
from django.core.files.storage import InvalidStorageError, Storage, storages
from django.db import connections
from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast
from django.utils.module_loading import import_string

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_moment
from django_outbox.databases.columns import with_reason
from django_outbox.exceptions import ArchiveFailed, ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.error_details import error_message
from django_outbox.messages.routing import MAIL, RECIPIENTS_HEADER
from django_outbox.models import OutboxMessage


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedMessage:
    """A copy of an outbox message that is about to be deleted.

    The ``repr`` omits the fields that may contain personal data, such as the payload and the
    aggregate id.
    """

    message_id: str
    topic: str
    schema_version: int
    aggregate_type: str
    aggregate_id: str = field(repr=False)
    sequence: int | None
    payload: str = field(repr=False)
    """The payload as JSON text, exactly as it is stored in the database."""
    headers: Mapping[str, Any] = field(repr=False)
    correlation_id: str = field(repr=False)
    causation_id: str = field(repr=False)
    status: str
    attempts: int
    last_error: str = field(repr=False)
    created_at: datetime
    available_at: datetime
    published_at: datetime | None
    """The time of publication, or None for a discarded or dead message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedReceivedMessage(ArchivedMessage):
    """A copy of an event from another service. Its ``created_at`` is the time of its arrival."""

    source: str
    event_id: str = field(repr=False)
    """The id that the sender has given it. Decrypting its fields needs this id and the source."""
    event_time: str | None
    """The sender's time in ISO 8601, or None if the event has none."""
    named_consumer: str | None
    """The consumer of the task that its Celery message has named, or None for a plain CloudEvent."""


class Archive(Protocol):
    """A callable that stores messages before they are deleted. Each pruning run creates one."""

    def __call__(self, rows: Sequence[ArchivedMessage]) -> object:
        """Store the messages durably before returning.

        The batch is never empty, and no database transaction is open during the call.
        """
        ...


class JsonLinesArchive:
    """An archive that writes each batch to a JSON Lines file in a Django storage.

    File names look like ``outbox/2026/12/01/…``. The date is the day, in UTC, on which the oldest
    message of the batch was enqueued.

    :param storage: An alias in Django's ``STORAGES`` setting (the ``STORAGE`` option).
    :param prefix: The text that every file name starts with (the ``PREFIX`` option).
    :raises ImproperlyConfiguredOutbox: If the alias is not in ``STORAGES``.
    """

    def __init__(self, *, storage: str = "default", prefix: str = "outbox/") -> None:
        """Look up the storage, and raise ``ImproperlyConfiguredOutbox`` if its alias is unknown."""
        try:
            self._storage: Storage = storages[storage]
        except InvalidStorageError as error:
            raise ImproperlyConfiguredOutbox(f"OUTBOX['ARCHIVE']['STORAGE']: {error}") from None
        self._prefix = prefix

    def __call__(self, rows: Sequence[ArchivedMessage]) -> None:
        """Write the batch to a new file. If the file name is taken, the storage chooses another."""
        first = min(rows, key=lambda row: row.created_at)
        name = f"{self._prefix}{first.created_at:%Y/%m/%d}/{first.created_at:%H%M%S}-{first.message_id}"
        lines = "".join(f"{_line(row)}\n" for row in rows)
        self._storage.save(f"{name}.jsonl", ContentFile(lines.encode()))


class ArchiveInUse:
    """A wrapper that passes outbox rows to the configured archive, and reports its errors as ``ArchiveFailed``."""

    def __init__(self, name: str, keep: Archive) -> None:
        self._name = name
        self._keep = keep

    def keep(self, rows: QuerySet[OutboxMessage]) -> list[int]:
        """Pass the messages to the archive and return their primary keys.

        :raises ArchiveFailed: If the archive raises any exception.
        """
        with_text = rows.annotate(stored_payload=Cast("payload", TextField())).order_by("id")
        found: list[Any] = list(with_text.values("id", *_COLUMNS, "stored_payload"))
        ids = [row.pop("id") for row in found]
        try:
            if found and inspect.iscoroutine(returned := self._keep([*map(_archived, found)])):
                returned.close()
                raise TypeError(
                    "the archive must be a regular function, because an async function is not"
                    " awaited"
                )
        except Exception as error:
            # The error's text may quote messages, so only its type is reported.
            raise ArchiveFailed(self._name, len(found), error, error_message(error)) from error
        return ids


def configured_archive() -> ArchiveInUse | None:
    """Return the archive that ``OUTBOX["ARCHIVE"]`` configures, or None if there is none.

    :raises ImproperlyConfiguredOutbox: If the archive cannot be imported or instantiated.
    """
    config = outbox_settings().archive
    if config is None:
        return None
    where = f"OUTBOX['ARCHIVE'] ({config.backend!r})"
    try:
        found = import_string(config.backend)
    except ImportError as error:
        raise ImproperlyConfiguredOutbox(f"{where} cannot be imported: {error}") from error
    if isinstance(found, type):
        options = {str(key).lower(): value for key, value in config.options.items()}
        try:
            found = found(**options)
        except TypeError as error:
            raise ImproperlyConfiguredOutbox(
                f"{where} could not be instantiated with the given options: {error}"
            ) from error
    elif config.options:
        raise ImproperlyConfiguredOutbox(
            f"{where} is not a class, so it does not accept options. Remove all keys except"
            " BACKEND."
        )
    if not callable(found):
        raise ImproperlyConfiguredOutbox(
            f"{where} cannot be called. Name a function or class that accepts a list of messages."
        )
    return ArchiveInUse(config.backend, found)


_COLUMNS = (
    *(each.name for each in fields(ArchivedReceivedMessage) if each.name != "payload"),
    "discard_reason",
)
_TIMES = ("created_at", "available_at", "published_at")


def _archived(row: dict[str, Any]) -> ArchivedMessage:
    row["payload"] = row.pop("stored_payload")
    row["last_error"] = with_reason(row["last_error"], row.pop("discard_reason"))
    row["message_id"] = str(row["message_id"])
    if row["topic"].startswith(f"{MAIL}."):
        row["headers"].pop(RECIPIENTS_HEADER, None)  # A tag in an archive could never be removed.
    for name in _TIMES:
        row[name] = None if row[name] is None else as_moment(row[name], connections[outbox_alias()])
    if row["event_id"] is not None:
        return ArchivedReceivedMessage(**row)
    return ArchivedMessage(**{each.name: row[each.name] for each in fields(ArchivedMessage)})


def _line(row: ArchivedMessage) -> str:
    others = asdict(row)
    # JSON text has line breaks only between tokens, never inside a string, so they can be replaced.
    payload = others.pop("payload").replace("\r", " ").replace("\n", " ")
    head = json.dumps(others, default=datetime.isoformat, ensure_ascii=False)
    return f'{head[:-1]}, "payload": {payload}}}'
