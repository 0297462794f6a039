"""List, requeue and discard dead letters."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from django_outbox.celery.format import from_task_message, is_task_message
from django_outbox.consumers.dead_letters import (
    DeadLetter,
    DeadLetterStore,
    Decision,
    SeveralStores,
    Visit,
)
from django_outbox.event_types.sealing import hide_arguments, masked_payload
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MalformedMessage, OutboxError
from django_outbox.logs import messages_in_words
from django_outbox.messages import Message, json_fault
from django_outbox.operations.selection import Selection
from django_outbox.publishers.registry import configured_brokers
from django_outbox.text import printable

logger = logging.getLogger("django_outbox.operations.dead_letters")

#: The maximum number of dead letters that are listed for one queue.
SHOWN: Final = 1_000


def dead_letters() -> DeadLetterStore:
    """Return the store that gives access to the dead letters on this service's brokers.

    :raises ImproperlyConfiguredOutbox: If the broker settings are invalid.
    """
    stores = {broker.alias: broker.dead_letters() for broker in configured_brokers()}
    return SeveralStores(stores) if any(stores) else stores[""]


def count_dead_letters() -> dict[str, int | None]:
    """Return the number of dead letters in each of this service's dead-letter queues.

    A count is None if the broker does not report it. Broker and configuration errors are not
    raised.
    """
    try:
        store = dead_letters()
    except ImproperlyConfiguredOutbox:  # the system checks report wrong settings
        return {}
    queues = store.queues()
    try:
        return store.count(queues)
    except OutboxError:
        return dict.fromkeys(queues)


@dataclass(frozen=True, slots=True)
class FoundLetters:
    """The dead letters in one queue that match a selection."""

    queue: str
    letters: tuple[DeadLetter, ...]
    """The matching dead letters. Their bodies are empty unless ``with_bodies`` was set."""
    visit: Visit

    @property
    def is_cut(self) -> bool:
        """Return whether the queue has more dead letters than were inspected."""
        return self.visit.seen < self.visit.total


def find(
    store: DeadLetterStore, queue: str, selection: Selection, *, with_bodies: bool = False
) -> FoundLetters:
    """Return the dead letters in the queue that match the selection.

    Only the first ``SHOWN`` dead letters are inspected, unless the selection names message ids.
    """
    letters: list[DeadLetter] = []

    def note(letter: DeadLetter) -> Decision:
        if selection.selects(letter):
            letters.append(letter if with_bodies else replace(letter, body=b""))
        return Decision.KEEP

    visit = store.visit(queue, note, None if selection.message_ids else SHOWN)
    return FoundLetters(queue, tuple(letters), visit)


def change(
    store: DeadLetterStore,
    queue: str,
    selection: Selection,
    decision: Decision,
    *,
    reason: str = "",
    progress: Callable[[int], object] = lambda seen: None,
) -> Visit:
    """Requeue or discard every dead letter in the queue that matches the selection.

    Each one is logged with the reason before it is changed, so the reason must not contain personal
    data.
    """
    seen = 0

    def decide(letter: DeadLetter) -> Decision:
        nonlocal seen
        seen += 1
        progress(seen)
        if not selection.selects(letter):
            return Decision.KEEP
        logger.info(
            "%s in %r: %s%s",
            letter.id,
            queue,
            decision.name.lower(),
            f" ({reason})" if reason else "",
            extra={
                "event": "dead_letter_action",
                "action": decision.name.lower(),
                "message_id": str(letter.id),
                "topic": letter.topic,
                "queue": queue,
                "reason": reason,
            },
        )
        return decision

    visit = store.visit(queue, decide)
    if visit.discarded and reason:
        # Use the warning level, so that the line appears even if logging is not configured.
        logger.warning(
            "Discarded from the dead-letter queue %r: %s. Reason: %s",
            queue,
            messages_in_words(visit.discarded),
            reason,
            extra={
                "event": "dead_letters_discarded",
                "queue": queue,
                "count": visit.discarded,
                "reason": reason,
            },
        )
    return visit


def shortfall(queue: str, visit: Visit) -> str:
    """Return an error message if the action was interrupted or a requeue failed, otherwise ""."""
    if visit.interruption:
        return (
            f"Processing the queue {queue!r} was interrupted: {visit.interruption}. No"
            " message was lost, but the last ones that were processed may still be in this"
            " queue. Run the action again."
        )
    return " ".join(
        f"{messages_in_words(number)} could not be requeued and remained in {queue!r}: {reason}."
        for reason, number in visit.refused.items()
    )


# The content of a dead letter.


def read(letter: DeadLetter) -> Message:
    """Return the event in a dead letter, including an event that was sent as a Celery task.

    :raises MalformedMessage: If the dead letter does not contain a valid event.
    """
    headers = letter.headers
    if is_task_message(headers):
        return from_task_message(headers, letter.body, letter.topic)
    return letter.decode()


def _masked(message: Message) -> str:
    """Return the payload as indented JSON, with its personal fields masked."""
    __traceback_hide__ = True
    payload = masked_payload(message.topic, message.payload)
    return json.dumps(payload, indent=2, ensure_ascii=False)


def content(letter: DeadLetter, show: Callable[[Message], str] = _masked) -> str:
    """Return the dead letter's event formatted by ``show``, or the reason it cannot be shown."""
    __traceback_hide__ = True
    try:
        message = read(letter)
        hide_arguments(message.topic, message.payload)
        return show(message)
    except (MalformedMessage, ValueError, RecursionError) as error:
        why = str(error) if isinstance(error, MalformedMessage) else f"body {json_fault(error)}"
        size = f"{len(letter.body):,} bytes"
        return (
            f"{size}, not shown because the content is not a valid event and its personal"
            f" data cannot be masked ({printable(why)})."
        )
