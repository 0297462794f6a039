"""Selected rows of the outbox."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from uuid import UUID

from django_outbox.databases.rows import chunks
from django_outbox.models import OutboxMessageQuerySet, Status
from django_outbox.operations.messages.changes import REPLAY, Action, Changed
from django_outbox.operations.messages.forgotten import Skipped
from django_outbox.operations.messages.search import Match, MessageSearch
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.selected.audience import Audience, Resend
from django_outbox.operations.selected.base import Consent, Group, OnProgress, Preview


@dataclass(frozen=True)
class SelectedMessages:
    """An action on the outbox messages that a search finds."""

    action: Action
    search: MessageSearch
    consent: Consent

    def preview(self, audience: Audience) -> Preview:
        """Count what ``apply()`` would change and skip."""
        parts = (self.preview_of(each.matches, audience) for each in self.search.batches())
        return sum(parts, Preview())

    def preview_of(self, matches: Sequence[Match], audience: Audience) -> Preview:
        """Return the preview for some matches of the search."""
        free = {each.id: each for each in matches if not each.is_in_flight}
        counts = Changed(in_flight=len(matches) - len(free))
        for ids in chunks(list(free)):
            rows = every_message().filter(id__in=ids)
            skipped = self.skipped_among(rows)
            counts += Changed.of_skipped(skipped)
            unsent = rows.filter(message_id__in=skipped.ids | skipped.unhandled)
            for pk in unsent.values_list("id", flat=True):
                del free[pk]
            if self.action is REPLAY:
                audience.add_replayed(rows, skipped, self.resend())
            elif own := [pk for pk in ids if pk in free and free[pk].status != Status.PUBLISHED]:
                topics = Counter(free[pk].topic for pk in own)
                audience.add_unpublished(
                    self.action.verb, every_message().filter(id__in=own), topics
                )
        groups = Counter(
            Group(each.status, each.topic, each.error.partition("\n")[0].strip())
            for each in free.values()
        )
        return Preview(counts + Changed(len(free)), groups)

    def resend(self) -> Resend | None:
        """Return the places to which a replay is limited, if it is."""
        return None

    def message_ids(self) -> set[UUID]:
        """Return the ids of the messages that the search finds."""
        return set(self.search.wanted.values_list("message_id", flat=True))

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Change the messages, with one transaction for each chunk."""
        return self.action.apply(
            self.search,
            reason=reason,
            progress=lambda seen: progress(seen, seen),
            include=self.consent.forgotten,
            out_of_order=self.consent.out_of_order,
        )

    def skipped_among(self, rows: OutboxMessageQuerySet) -> Skipped:
        """Find the messages in one chunk that the action does not send."""
        return self.action.skipped_among(
            rows, self.consent.forgotten, out_of_order=self.consent.out_of_order
        )
