"""List, requeue and discard dead letters."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from django_outbox.amqp import from_amqp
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

#: Letters of one queue that are shown.
SHOWN: Final = 1_000


def dead_letters() -> DeadLetterStore:
    """The dead-letter store of this service's brokers. Raises ``ImproperlyConfiguredOutbox``."""
    stores = {broker.alias: broker.dead_letters() for broker in configured_brokers()}
    return SeveralStores(stores) if any(stores) else stores[""]


def count_dead_letters() -> dict[str, int | None]:
    """How many letters wait in each queue of this service; None where the broker does not say. Raises nothing."""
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
    """The letters of one queue that a selection chooses."""

    queue: str
    letters: tuple[DeadLetter, ...]
    """Without bodies, unless they were asked for."""
    visit: Visit

    @property
    def is_cut(self) -> bool:
        """Whether the queue has more letters than were looked at."""
        return self.visit.seen < self.visit.total


def find(
    store: DeadLetterStore, queue: str, selection: Selection, *, with_bodies: bool = False
) -> FoundLetters:
    """Look among the first ``SHOWN`` letters of the queue; for named ones, among all."""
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
    """Requeue or discard every letter of the queue that the selection chooses.

    Each is logged before, with the reason: write no personal data into it.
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
        # A warning is seen also where nobody has configured logging.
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
    """The error text for a visit that was interrupted or could not requeue letters; otherwise empty."""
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
    """The event in a letter, also in one that calls a Celery task. Raises ``MalformedMessage``."""
    headers = letter.properties.headers
    if is_task_message(headers):
        return from_task_message(headers, letter.body, letter.topic)
    return from_amqp(letter.properties, letter.body, routing_key=letter.topic)


def _masked(message: Message) -> str:
    """The payload as indented JSON, its personal members masked."""
    __traceback_hide__ = True
    payload = masked_payload(message.topic, message.payload)
    return json.dumps(payload, indent=2, ensure_ascii=False)


def content(letter: DeadLetter, show: Callable[[Message], str] = _masked) -> str:
    """What ``show`` makes of the event in the letter; in place of what is no event, why not."""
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
