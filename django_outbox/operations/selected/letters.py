"""Selected dead letters, on a broker or in the database."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from shlex import quote
from uuid import UUID

from django_outbox.exceptions import DeadLettersUnavailable, OutboxError
from django_outbox.models import Status
from django_outbox.operations.dead_letters.actions import (
    FoundLetters,
    SearchableStore,
    shortfall,
    unsent_of,
)
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.dead_letters.queues import without_place
from django_outbox.operations.dead_letters.reading import message_in
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.messages.changes import DISCARD, Action, Changed
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent, Group, OnProgress, Preview
from django_outbox.parts import uses_celery
from django_outbox.transports.dead_letters import Decision, Visit


@dataclass(frozen=True)
class SelectedLetters:
    """A requeue or a discard of the matching dead letters of one queue.

    If the queue cannot be read, the result has the reason among its ``problems``.
    """

    action: Action
    store: SearchableStore
    queue: str
    selection: Selection
    consent: Consent
    requeued: set[UUID] = field(default_factory=set)
    """The messages that were requeued from the table. They can fail again before the broker is read."""

    @classmethod
    def in_each(
        cls,
        action: Action,
        stores: AllDeadLetters,
        queues: Sequence[str],
        selection: Selection,
        consent: Consent,
    ) -> list[SelectedLetters]:
        """Select the dead letters of each queue, in the order in which they must be changed."""
        requeued = defaultdict[str, set[UUID]](set)
        found = []
        for queue in sorted(queues, key=stores.is_on_broker):
            shared = requeued[without_place(queue)]
            found.append(cls(action, stores.store_of(queue), queue, selection, consent, shared))
        return found

    def preview(self, audience: Audience) -> Preview:
        """Count what ``apply()`` would change and skip. A broker's queue is read only in part."""
        unsent = () if self.action is DISCARD else unsent_of(self.selection, self.consent.forgotten)
        try:
            self._refuse_ambiguous_ids()
            found = self.store.find(self.queue, self.selection, asks_inboxes=bool(unsent))
        except DeadLettersUnavailable as error:
            return Preview(Changed(problems=(str(error),)))
        visit = found.visit
        if self.consent.forgotten is Include.ALL:
            visit = replace(visit, forgotten=0)
        changed = found.matching - visit.forgotten - visit.handled
        # The caller adds the dead deliveries of all queues at once, because they may share messages.
        if not isinstance(self.store, DeadDeliveries) and (changed or found.is_cut):
            self._add_consumers(
                audience, found, is_all=changed == len(found.letters) == found.matching
            )
        groups = Counter[Group]()
        for each in found.groups:
            groups[Group(Status.DEAD, each.topic, each.reason)] += each.number
        return Preview(self._counts(changed, visit), groups, visit.total - visit.seen)

    def message_ids(self) -> set[UUID]:
        """Return the ids of the matching dead letters, or raise ``DeadLettersUnavailable``."""
        return {letter.id for letter in self.store.find(self.queue, self.selection).letters}

    def is_reachable(self) -> bool:
        """Return whether the queue can be read now."""
        try:
            return self.store.count([self.queue])[self.queue] is not None
        except OutboxError:
            return False

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Requeue or discard the dead letters."""
        try:
            self._refuse_ambiguous_ids()
            visit = self.visit(reason, progress)
        except DeadLettersUnavailable as error:
            return Changed(problems=(str(error),))
        return self._counts(visit.requeued + visit.discarded, visit)

    def visit(
        self,
        reason: str,
        progress: OnProgress = lambda seen, changed: None,
        seconds: float | None = None,
    ) -> Visit:
        """Change dead letters for about ``seconds``. The result says where to continue."""
        visit = self.store.change(
            self.queue,
            replace(self.selection, except_ids=frozenset(self.requeued)),
            Decision.DISCARD if self.action is DISCARD else Decision.REQUEUE,
            reason=reason,
            progress=lambda seen: progress(seen, 0),
            seconds=seconds,
            include=self.consent.forgotten,
        )
        self.requeued.update(visit.requeued_ids)
        return visit

    def _add_consumers(self, audience: Audience, found: FoundLetters, *, is_all: bool) -> None:
        """Add the consumers. They are counted only if ``found`` lists exactly what the action changes."""
        queue = without_place(self.queue)
        consumers_of = Inboxes(queue, datetime.now(UTC)).likely_consumers
        if self.action is DISCARD:
            ids = [each.id for each in found.letters]
            audience.releases.add_letters(ids, is_all=is_all and not found.is_cut)
        if is_all and not found.is_cut:
            letters = ((message_in(each), consumers_of(each)) for each in found.letters)
            audience.add_letters(self.action.verb, queue, letters)
        else:
            names = {each.name for group in found.groups for each in consumers_of(group)}
            audience.add_unread_letters(self.action.verb, queue, names)

    def _counts(self, changed: int, visit: Visit) -> Changed:
        problem = shortfall(self.queue, visit)
        return Changed(
            changed,
            forgotten=visit.forgotten,
            handled=visit.handled,
            refused=visit.refused.total(),
            problems=(problem,) if problem else (),
        )

    def _refuse_ambiguous_ids(self) -> None:
        """Refuse a discard if a plain id selects the dead letters of several Celery tasks."""
        is_named = self.consent.forgotten is Include.UNSEEN  # The admin lets the operator choose.
        if not (self.action is DISCARD and is_named and uses_celery()):
            return
        tasks = defaultdict[UUID, set[str]](set)
        for letter in self.store.find(self.queue, self.selection, with_bodies=True).letters:
            if letter.task:
                tasks[letter.id].add(letter.task)
        for message_id, names in tasks.items():
            if len(names) > 1:
                raise DeadLettersUnavailable(
                    f"Nothing was discarded from {self.queue!r}, because {message_id} has dead letters"
                    f" of several tasks: {', '.join(sorted(names))}. Choose one with --task"
                    f" {quote(min(names))}, or in the admin."
                )
