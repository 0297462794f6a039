"""What ``outbox_stats --id`` prints: the state of a message for each consumer, without its payload."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError
from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.databases import serving
from django_outbox.databases.clock import as_moment
from django_outbox.foundation.logs.names import with_kind
from django_outbox.foundation.logs.times import with_zone
from django_outbox.management.arguments import full_ids
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage
from django_outbox.operations.diagnoses.one_message import outages_of
from django_outbox.operations.messages.pasted import unwrapped
from django_outbox.operations.messages.received_ids import with_event_id
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import (
    DELIVERY_STATES,
    MessageState,
    state_of,
    with_state,
)
from django_outbox.operations.messages.story import Receiver, story_of
from django_outbox.operations.monitoring.outboxes import unreadable
from django_outbox.operations.selected.ids import short_id_in, with_calls_of_tasks
from django_outbox.tenants import bound_to_outbox

#: The most messages of one outbox that are shown. Senders can use the same id, and so can a task's calls.
_MOST = 100


def states_of(given: str, aliases: Sequence[str]) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the messages with this id as JSON values, and a sentence for each outbox that cannot be read.

    :raises CommandError: If the text is not an id, or if no outbox has such a message.
    """
    is_receiver = bool(outbox_settings().celery.receive_from and given.isprintable() and given)
    if not (is_receiver or _uuid_in(given) or short_id_in(given)):
        raise CommandError(
            f"{given!r} is not a valid message id. Give a UUID, or the short id that a list shows."
        )
    found: list[dict[str, Any]] = []
    failures = []
    for alias in aliases:
        try:
            with serving(alias), bound_to_outbox():
                rows = every_message().filter(pk__in=_keys(given, is_receiver=is_receiver))
                rows = with_state(rows.defer("payload")).order_by("id")
                found += [_as_json(row, alias) for row in rows]
        except DatabaseError as error:
            if len(aliases) == 1:
                raise
            failures.append(unreadable(alias, error).summary)
    if found or failures:
        return found, failures
    if short_id_in(given):
        return states_of(str(full_ids([given])[0]), aliases)
    raise CommandError(
        f"No message has the id {given!r} in the outbox of {', '.join(aliases)}. It may have been"
        " pruned, or may belong to another service or tenant. An event that could not be stored,"
        " or that has failed in a broker's queue, is listed by outbox_dead_letters."
    )


def _uuid_in(text: str) -> UUID | None:
    with suppress(ValueError):
        return UUID(unwrapped(text))
    return None


def _keys(given: str, *, is_receiver: bool) -> list[int]:
    """Return the rows for a message's id, a durable task's id, or the id that a sender gave an event."""
    among = every_message()
    keys = set[int]()
    if message_id := _uuid_in(given):
        rows = among.filter(message_id__in=with_calls_of_tasks([message_id]))
        keys.update(rows.values_list("pk", flat=True))
    if is_receiver:
        keys |= with_event_id(among, str(message_id or given), _MOST)
    if is_receiver and not keys:  # This reads the whole table.
        batches = Selection(event_id=given).search().batches(newest_first=True, most=_MOST)
        keys.update(match.id for batch in batches for match in batch.matches)
    return sorted(keys)[-_MOST:]


def _as_json(row: OutboxMessage, alias: str) -> dict[str, Any]:
    story = story_of(row, alias)
    return {
        "id": str(row.message_id),
        "database": alias,
        "topic": row.topic,
        "source": row.source,
        "created_at": _time(row.created_at, alias),
        "outbox_state": str(MessageState.RECEIVED if row.kind == Kind.RECEIVED else state_of(row)),
        "error": row.error_and_reason,
        "outages": [f"{it.summary} {it.details}".strip() for it in outages_of(row, story, alias)],
        "receivers": [_receiver_as_json(each, alias) for each in story.receivers],
        "has_more_receivers": story.is_cut,
        "dead_letters": [{"queue": queue, "state": it.status} for queue, it in story.dead_letters],
    }


def _receiver_as_json(receiver: Receiver, alias: str) -> dict[str, Any]:
    is_webhook = receiver.kind == "webhook"
    # This output calls a due delivery "waiting", like a message that has yet to reach the receiver.
    state = MessageState.WAITING if receiver.state is MessageState.READY else receiver.state
    return {
        "kind": receiver.kind,
        "name": str(receiver.destination) if is_webhook else receiver.name,
        "state": state.delivery_name,
        "attempts": receiver.attempts,
        "at": _time(receiver.at, alias),
        "due_at": _time(receiver.due_at, alias),
        "error": "" if receiver.is_done else receiver.reason,
    }


def _time(moment: datetime | None, alias: str) -> str | None:
    return None if moment is None else as_moment(moment, connections[alias]).isoformat()


def state_lines(message: dict[str, Any]) -> Iterator[str]:
    """Yield one message from ``states_of()`` as text."""
    origin = f"Received from {message['source']}" if message["source"] else "Enqueued"
    yield f"{message['id']}  {message['topic']}"
    yield f"  {origin} at {_shown(message['created_at'])}"
    place = f" in {message['database']}" if outbox_settings().databases else ""
    yield f"  outbox{place}: {_label(message['outbox_state'])}"
    yield from (f"    {line}" for line in message["error"].splitlines())
    yield from (f"  {outage}" for outage in message["outages"])
    for each in message["receivers"]:
        details = [_label(each["state"])]
        if each["attempts"]:
            details.append(f"{each['attempts']} attempt{'s' * (each['attempts'] > 1)}")
        if each["due_at"]:
            details.append(f"due at {_shown(each['due_at'])}")
        elif each["at"]:
            details.append(f"at {_shown(each['at'])}")
        yield f"  {with_kind(each['kind'], each['name'])}: {', '.join(details)}"
        yield from (f"    {line}" for line in each["error"].splitlines())
    for each in message["dead_letters"]:
        yield f"  dead-letter queue {each['queue']}: {each['state']}"
    if message["has_more_receivers"]:
        yield "  The message has more deliveries than are shown."


def _label(state: str) -> str:
    return str((DELIVERY_STATES.get(state) or MessageState(state)).label)


def _shown(time: str) -> str:
    return with_zone(datetime.fromisoformat(time))
