"""Ask the inboxes of a dead letter's consumers whether they have handled its message since.

A replay or a duplicate can succeed while the dead letter waits. Consumers do not look for a dead
letter when they succeed, because that would cost every message a query.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import cache, cached_property
from typing import Protocol
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.brokers.celery.events.format import is_task_message
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import NO_CONSUMER, failures_of
from django_outbox.consumers.inbox import (
    InboxCache,
    InboxTable,
    inbox_alias,
    inbox_for,
    inbox_name,
    remember,
)
from django_outbox.consumers.registry import Consumer, all_consumers, consumers_for, is_registered
from django_outbox.deliveries.placeholders import Letter
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages import Message
from django_outbox.models import FailureOutcome, StoredDeadLetter
from django_outbox.operations.audit_trail import forced_among
from django_outbox.operations.dead_letters.queues import OF_CELERY
from django_outbox.operations.dead_letters.reading import message_in
from django_outbox.operations.inbox_retention import Memory, follows_dead_letters, recall
from django_outbox.operations.receivers import (
    broker_queues,
    is_consumed_directly,
    queues_of,
    task_consumers,
)
from django_outbox.tenants import tenant_of
from django_outbox.transports.dead_letters import DeadLetter
from django_outbox.transports.places import end_places
from django_outbox.transports.queues import ConsumedQueue


class _Failure(Protocol):
    """A dead letter, or a group of them."""

    @property
    def topic(self) -> str: ...

    @property
    def task(self) -> str: ...


class Inboxes:
    """The inboxes of the consumers whose failures go to one dead-letter queue.

    Create an instance for each action, because it remembers which inboxes were down.
    """

    def __init__(self, queue: str, now: datetime) -> None:
        self._names = (queue, queue.partition(":")[2])
        self._now = now
        self._down: set[Consumer | None] = set()
        self._is_of_celery = queue.startswith(OF_CELERY)
        self._consumers = cache(self._find_consumers)
        self._follows = cache(follows_dead_letters)

    def recall(
        self, letters: Sequence[DeadLetter], protected: Collection[int] = ()
    ) -> list[Memory]:
        """Return for each dead letter whether all of its consumers have handled it, or any may have forgotten.

        ``protected`` has the ids of the rows whose ``protects_inbox`` is true.
        """
        __traceback_hide__ = True
        messages = [message_in(each) for each in letters]
        if self._is_stored:  # A requeue would store them, and their topics then count too.
            messages = [replace(each, is_received=True) for each in messages]
        groups = defaultdict[tuple[Consumer | None, str | None, bool], list[int]](list)
        for position, (letter, message) in enumerate(zip(letters, messages, strict=True)):
            for consumer in self._receivers(letter):
                is_kept = letter.row_id in protected and bool(consumer and self._follows(consumer))
                groups[consumer, tenant_of(message), is_kept].append(position)
        answers: list[set[Memory]] = [set() for _ in letters]
        for (consumer, _, is_kept), positions in groups.items():
            found = self._ask(consumer, [messages[each] for each in positions], is_kept=is_kept)
            for position, memory in zip(positions, found, strict=True):
                answers[position].add(memory)
        return [self._combined(*each) for each in zip(letters, messages, answers, strict=True)]

    def restore_successes(self, letters: Sequence[DeadLetter]) -> None:
        """Put back the inbox rows that a forced replay has removed, because that replay is being discarded."""
        __traceback_hide__ = True
        messages = [message_in(each) for each in letters]
        forced = forced_among([each.id for each in messages])
        for letter, message in zip(letters, messages, strict=True) if forced else ():
            for consumer in self._consumers(letter.topic, letter.task):
                if (message.id, consumer.name) in forced:
                    remember(consumer, [message])

    def of_reader(self, letters: Iterable[DeadLetter]) -> list[Letter]:
        """Return those of the dead letters whose queue the durable inbox reads, with their consumers."""
        stored = outbox_settings().celery.receive_from
        found = []
        for each in letters:
            if each.queue in stored or self._is_of_celery:
                consumer = self._tasks[each.task].name if each.task in self._tasks else each.task
                is_clash = each.cause == Cause.ID_CLASH
                found.append(Letter(each.id, each.topic, each.queue, consumer, is_clash))
        return found

    @property
    def has_places(self) -> bool:
        """Whether later events of ``outbox_consume`` may wait for these dead letters."""
        return any(queue.promises_order for queue in self._queues)

    def end_places(self, letters: Iterable[DeadLetter]) -> None:
        """Let the events go on that wait for these dead letters. See transports/places.py."""
        __traceback_hide__ = True
        for letter in letters if self.has_places else ():
            consumers = self._consumers(letter.topic, letter.task) if letter.task else None
            for queue in self._queues:
                readers = consumers or queue.readers(all_consumers())
                end_places(queue.name, readers, message_in(letter))

    def likely_consumers(self, row: _Failure) -> tuple[Consumer, ...]:
        """Return the consumers that a requeue would probably reach, without reading the content."""
        return self._consumers(row.topic, row.task if row.task in self._tasks else "")

    def maybe_forgotten(self, rows: Sequence[StoredDeadLetter]) -> list[StoredDeadLetter]:
        """Return the rows that ``recall()`` may find forgotten, without reading their content."""

        def is_safe(row: StoredDeadLetter) -> bool:
            consumers = self.likely_consumers(row)
            return bool(row.protects_inbox and consumers) and all(map(self._follows, consumers))

        return [row for row in rows if not is_safe(row)]

    @cached_property
    def _tasks(self) -> dict[str, Consumer]:
        """The consumers by the name of their task, and by the name that a renamed task has kept."""
        tasks = task_consumers()
        return {each.name: each for each in tasks.values()} | tasks

    @cached_property
    def _queues(self) -> list[ConsumedQueue]:
        """The queues in the settings whose failures go to this dead-letter queue."""
        return [each for each in broker_queues() if each.dead_letter_queue in self._names]

    @cached_property
    def _listed(self) -> set[str]:
        """The names in the queue's option ``CONSUMERS``."""
        return {name for queue in self._queues for name in queue.consumers}

    @cached_property
    def _is_stored(self) -> bool:
        """Whether the durable inbox reads the queue, and so gives an event to every matching consumer."""
        stored = outbox_settings().celery.receive_from
        return self._is_of_celery or (
            bool(stored) and any(each.name in stored for each in self._queues)
        )

    def _find_consumers(self, topic: str, task: str) -> tuple[Consumer, ...]:
        if task:
            return (self._tasks[task],) if task in self._tasks else ()
        if self._is_stored:
            return tuple(consumers_for(topic))
        if self._listed:
            return tuple(each for each in consumers_for(topic) if each.name in self._listed)
        return tuple(each for each in consumers_for(topic) if not each.is_celery_task)

    def _receivers(self, letter: DeadLetter) -> Sequence[Consumer | None]:
        """Return the consumers that a requeue would reach. None stands for one of another service."""
        if consumers := self._consumers(letter.topic, letter.task):
            return consumers
        is_plain_call = letter.task and not is_task_message(letter.headers)
        return () if is_plain_call or letter.cause == Cause.MALFORMED else (None,)

    def _ask(
        self, consumer: Consumer | None, messages: Sequence[Message], *, is_kept: bool = False
    ) -> list[Memory]:
        if consumer not in self._down:
            try:
                return recall(consumer, messages, self._now, is_kept=is_kept)
            except Exception:  # Each database driver and cache backend raises its own errors.
                self._down.add(consumer)
        return recall(None, messages, self._now, is_kept=is_kept)

    def _combined(self, letter: DeadLetter, message: Message, answers: set[Memory]) -> Memory:
        if letter.cause == Cause.ID_CLASH:  # They have handled the other event.
            answers = answers - {Memory.HANDLED}
        if answers != {Memory.HANDLED}:
            return Memory.FORGOTTEN if Memory.FORGOTTEN in answers else Memory.UNHANDLED
        with suppress(DatabaseError):
            if letter.task or self._knows_every_reader(message):
                return Memory.HANDLED
        return recall(None, [message], self._now)[0]

    def _knows_every_reader(self, message: Message) -> bool:
        """Return False if the dead letter may be that of a consumer which this process does not declare."""
        failed = {it.consumer for it in failures_of(message) if it.outcome == FailureOutcome.DEAD}
        of_tasks = {each.name for each in self._tasks.values()}
        if not all(map(is_registered, failed - of_tasks - {NO_CONSUMER})):
            return False  # Another deployment has more consumers.
        if self._listed or self._is_stored:
            return True
        # The queue may be another service's, while our consumers have got the message in another way.
        is_ours = message.source == outbox_settings().source
        if is_ours and is_consumed_directly(message.topic):
            return False
        bound = [each.dead_letter_queue in self._names for each in queues_of(message.topic)]
        return all(bound) and bool(bound or failed)


class HandledCandidates:
    """Finds the stored dead letters that ``Inboxes.recall()`` may find handled, without their content.

    The consumers that share an inbox share one query. Create an instance for each action, because
    it remembers which inboxes were down.
    """

    def __init__(self) -> None:
        self._down: set[InboxTable | InboxCache] = set()

    def among(
        self, consumers: Mapping[StoredDeadLetter, Sequence[Consumer]]
    ) -> list[StoredDeadLetter]:
        """Return the rows whose message is in the inbox of each of the row's likely consumers."""
        if (hook := configured()) and hook.is_shared(StoredDeadLetter):
            return list(consumers)  # Only the content says in which tenant's inbox to look.
        wanted = defaultdict[Consumer, set[UUID]](set)
        for row, own in consumers.items():
            for consumer in own:
                wanted[consumer].add(row.message_id)
        recorded = self._recorded(wanted)
        return [
            row
            for row, own in consumers.items()
            if own and all((each, row.message_id) in recorded for each in own)
        ]

    def _recorded(self, wanted: Mapping[Consumer, set[UUID]]) -> set[tuple[Consumer, UUID]]:
        by_inbox = defaultdict[InboxTable | InboxCache, dict[str, Consumer]](dict)
        for each in wanted:
            by_inbox[inbox_for(inbox_alias(each), each.mode)][inbox_name(each)] = each
        found: set[tuple[Consumer, UUID]] = set()
        for inbox, named in by_inbox.items():
            if inbox in self._down:
                continue
            try:
                pairs = inbox.of_several({name: wanted[each] for name, each in named.items()})
            except Exception:  # Each database driver and cache backend raises its own errors.
                self._down.add(inbox)
            else:
                found.update((named[name], message_id) for name, message_id in pairs)
        return found
