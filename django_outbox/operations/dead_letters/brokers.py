"""List, requeue and discard the dead letters in the brokers' own queues. This works while the database is down."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.databases import outbox_alias
from django_outbox.deliveries import placeholders
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.operations.audit_trail import ATTEMPTED, note_changes
from django_outbox.operations.dead_letters.actions import FoundLetters, Group, log_change, unsent_of
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.publishers.registry import configured_brokers
from django_outbox.transports.dead_letters import (
    DeadLetter,
    DeadLetterStore,
    Decision,
    SeveralStores,
    Visit,
)

logger = get_logger("django_outbox.operations.dead_letters")

#: The maximum number of dead letters that are listed for one queue.
SHOWN: Final = 1_000
#: How many dead letters of a broker's queue a web request reads to find or change one.
REACH: Final = 2_000


def dead_letters() -> DeadLetterStore:
    """Return the store that gives access to the dead letters on this service's brokers.

    :raises ImproperlyConfiguredOutbox: If the broker settings are invalid.
    """
    stores = {broker.alias: broker.dead_letters() for broker in configured_brokers()}
    return SeveralStores(stores) if any(stores) else stores[""]


class BrokerQueues:
    """Lists, requeues and discards dead letters on brokers, by reading each queue from its start.

    :param suffix: A text that is appended to the name of each queue, such as ``@broker``.
    :param reach: The most dead letters that are read to find an id or to apply an action. None
        reads all.
    """

    def __init__(
        self, store: DeadLetterStore, *, suffix: str = "", reach: int | None = None
    ) -> None:
        self._store = store
        self._suffix = suffix
        self._reach = reach

    def _own(self, queue: str) -> str:
        return queue.removesuffix(self._suffix)

    def _inboxes(self, queue: str) -> Inboxes:
        return Inboxes(self._own(queue), datetime.now(UTC))  # The database may be down.

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter queues of the named queues, or of all queues if none are named."""
        return tuple(each + self._suffix for each in self._store.queues([*map(self._own, names)]))

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue, or None if it is unknown."""
        numbers = self._store.count([*map(self._own, queues)])
        return {queue: numbers[self._own(queue)] for queue in queues}

    def find(
        self,
        queue: str,
        selection: Selection,
        *,
        with_bodies: bool = False,
        asks_inboxes: bool = False,
    ) -> FoundLetters:
        """Return the dead letters in the queue that match the selection.

        Only the first ``SHOWN`` dead letters are inspected, unless the selection names message ids.
        """
        letters: list[DeadLetter] = []
        inboxes = self._inboxes(queue)
        answers = Counter[Memory]()

        def note(letter: DeadLetter) -> Decision:
            if selection.selects(letter):
                letters.append(letter if with_bodies else replace(letter, body=b""))
                if asks_inboxes:
                    answers.update(inboxes.recall([letter]))
            return Decision.KEEP

        most = self._reach if selection.message_ids else SHOWN
        visit = self._store.visit(self._own(queue), note, most)
        visit.forgotten = answers[Memory.FORGOTTEN]
        visit.handled = answers[Memory.HANDLED]
        numbers = Counter((each.topic, each.reason, each.task) for each in letters)
        latest = {(each.topic, each.reason, each.task): each.given_up_at for each in letters}
        groups = tuple(
            Group(*key, numbers[key], latest[key])
            for key in sorted(numbers, key=lambda key: (-numbers[key], key))
        )
        return FoundLetters(queue, tuple(letters), visit, groups, len(letters))

    def change(
        self,
        queue: str,
        selection: Selection,
        decision: Decision,
        *,
        reason: str = "",
        progress: Callable[[int], object] = lambda seen: None,
        seconds: float | None = None,
        include: Include | None = None,
    ) -> Visit:
        """Requeue or discard the matching dead letters, as ``decision`` says, and return the counts.

        The totals are logged. If the selection names message ids, each dead letter is logged too.
        ``seconds`` is ignored.
        """
        seen = 0
        forgotten = 0
        decided: list[tuple[UUID, str]] = []
        inboxes = self._inboxes(queue)
        unsent = unsent_of(selection, include) if decision is Decision.REQUEUE else []
        restores = decision is Decision.DISCARD
        handled: list[placeholders.Letter] = []
        of_reader: list[placeholders.Letter] = []
        ended: list[DeadLetter] = []

        def decide(letter: DeadLetter) -> Decision:
            nonlocal seen, forgotten, restores
            seen += 1
            progress(seen)
            if not selection.selects(letter):
                return Decision.KEEP
            if unsent and (memory := inboxes.recall([letter])[0]) in unsent:
                if memory is Memory.HANDLED:
                    handled.extend(inboxes.of_reader([letter]))
                    with suppress(DatabaseError):  # The next dead letters may wait for it.
                        inboxes.end_places([letter])
                    return Decision.DISCARD
                forgotten += 1
                return Decision.KEEP
            if restores:
                try:
                    inboxes.restore_successes([letter])
                except Exception:  # A broker's dead letters can be discarded without a database.
                    restores = False
            decided.append((letter.id, queue))
            of_reader.extend(inboxes.of_reader([letter]))
            if decision is Decision.DISCARD and inboxes.has_places:
                ended.append(letter)
            if selection.message_ids:
                _log_decision(queue, letter, decision, reason)
            return decision

        # A broker does not say which dead letters it has refused, so any of them may be on its way.
        change = ATTEMPTED if decision is Decision.REQUEUE else ""
        try:
            visit = self._store.visit(self._own(queue), decide, self._reach)
            confirmed = visit.requeued if decision is Decision.REQUEUE else visit.discarded
            if confirmed == len(decided):
                change = decision.name.lower()
        finally:
            with suppress(DatabaseError):  # A broker works without the database.
                note_changes(change, decided if change else ())
                if handled:
                    placeholders.release(outbox_alias(), handled)
                if change == "discard" and of_reader:
                    placeholders.discard(outbox_alias(), of_reader, reason)
                if change == "discard":
                    inboxes.end_places(ended)
        visit.forgotten = forgotten
        if decision is Decision.REQUEUE:
            visit.handled = visit.discarded
            visit.discarded = 0
        log_change(queue, visit, reason)
        return visit


def _log_decision(queue: str, letter: DeadLetter, decision: Decision, reason: str) -> None:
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
