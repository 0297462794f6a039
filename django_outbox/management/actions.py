"""The base class of the commands that requeue, discard or replay work.

A command only selects. This class previews or applies, records the action, and prints the result.
"""

from __future__ import annotations

from argparse import ArgumentParser
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final
from uuid import UUID

from django.core.management.base import CommandError

from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.names import shown_name
from django_outbox.management.arguments import (
    LEFT_ALONE,
    ProgressLine,
    add_database_argument,
    errors_in_words,
    full_ids,
)
from django_outbox.management.outboxes import in_each_outbox, refuse_shared
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.management.unmatched import unmatched_lines
from django_outbox.models import AuditEntry, AuditOutcome, OutboxMessage
from django_outbox.operations.audit import audited
from django_outbox.operations.messages.changes import Action, Changed
from django_outbox.operations.messages.forgotten import discarded_text, forgotten_text, partly_text
from django_outbox.operations.messages.replay_order import out_of_order_text
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Preview, Selected
from django_outbox.operations.selected.ids import unmatched_among
from django_outbox.operations.selected.letters import SelectedLetters

#: The maximum number of groups that --dry-run lists.
_GROUPS: Final = 10
#: The most reasons of earlier discards that are listed.
_REASONS: Final = 10
_DONE: Final = {"requeue": "Requeued", "discard": "Discarded", "replay": "Replayed"}


@dataclass(frozen=True, slots=True)
class Part:
    """Selected work that gets its own line in the output."""

    selected: Selected
    which: str
    """The words that follow the number, such as "from ledger.dead"."""
    one: str = "message"
    several: str = "messages"

    @classmethod
    def of_letters(cls, letters: SelectedLetters) -> Part:
        """Return the part for the dead letters of one queue."""
        return cls(letters, f"from {shown_name(letters.queue)}")

    def counted(self, number: int) -> str:
        """Return the number with its noun."""
        return f"{number:,} {self.one if number == 1 else self.several}"


class ActionCommand(OutboxCommand):
    """Runs an action on selected work in each outbox, or previews it with ``--dry-run``."""

    action: Action
    subject: ClassVar[str] = "messages"
    """The first word of the action's code in the audit log."""
    reason_help: ClassVar[str] = "A note for the audit log. Do not include personal data."
    including: ClassVar[str] = "To accept a repeat, add --include-forgotten."
    """How to send the messages that are skipped because an inbox may have forgotten them."""

    options: dict[str, Any]
    progress: ProgressLine
    audience: Audience

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        self.add_selection(parser)
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Show how many messages would change, and for which consumers.",
        )
        parser.add_argument("--reason", default="", help=self.reason_help)
        add_database_argument(parser)

    def add_selection(self, parser: ArgumentParser) -> None:
        """Add the command's own options."""
        raise NotImplementedError

    def run(self) -> None:
        """Select the work in the current outbox, as ``self.options`` say, and call ``carry_out()``."""
        raise NotImplementedError

    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        refuse_shared(OutboxMessage, "Select messages with --id or --aggregate TYPE@TENANT.")
        self._handle_each(**options | {"message_ids": full_ids(options["message_ids"])})

    @in_each_outbox
    @errors_in_words()
    def _handle_each(self, **options: Any) -> None:
        self.options = options
        self.audience = Audience()
        with ProgressLine(self.stderr, options["verbosity"]) as self.progress:
            self.run()

    def say(self, texts: Iterable[str]) -> None:
        """Print each text on its own line."""
        for text in texts:
            self.progress.end()
            self.stdout.write(text)

    def list_discards(self, reasons: Counter[str]) -> None:
        """Print the earlier discards that the action undoes, with their numbers."""
        if reasons:
            self.say(["The selection has these earlier discards to undo:"])
        largest = reasons.most_common(_REASONS)
        self.say(f"{number:,} {line or 'discarded without a reason'}" for line, number in largest)
        if others := reasons.total() - sum(number for _line, number in largest):
            self.say([f"{others:,} with other reasons"])

    def carry_out(
        self, parts: Sequence[Part], ids: Sequence[UUID], logged: str, action: Action | None = None
    ) -> bool:
        """Preview or apply the action, and print the result. Return whether any work matched.

        ``ids`` are those that the operator has given. ``logged`` describes the selection in the audit
        log, so it must not contain personal data. ``action`` is logged instead of the command's own.
        """
        unmatched: Sequence[UUID] = ()
        if len(ids) > 1:  # For one id, the result tells, and a broker need not be read twice.
            unmatched = unmatched_among(ids, [part.selected for part in parts])
        if self.options["dry_run"]:
            total = self._preview(parts)
        else:
            total = self._apply(parts, logged, action or self.action)
        has_matched = total != Changed(others=total.others)
        if not has_matched:
            unmatched = ids
        if unmatched:
            self.say(unmatched_lines(unmatched, self.hint_for))
        return has_matched

    def hint_for(self, outcome: MessageState) -> str:
        """Return how to select an id that has this outcome, or "" if no option does."""
        return ""

    def unhandled_text(self, number: int) -> str:
        """Return the number of messages that a replay skips because no consumer would take them."""
        return f"{number:,} received events that no consumer handles."

    def _preview(self, parts: Sequence[Part]) -> Changed:
        total = Changed()
        previews = [part.selected.preview(self.audience) for part in parts]
        if (released := self.audience.releases.count()).number:
            self.say([released.sentence])
        for part, preview in zip(parts, previews, strict=True):
            counts = preview.counts
            total += counts
            if counts.changed or counts.skipped or counts.unhandled or counts.handled:
                number = part.counted(counts.changed)
                if preview.unread:
                    number = f"at least {number}"
                self.say([f"Would {self.action.name} {number} {part.which}.", *_largest(preview)])
            self.say(self._skipped(part, counts, "Would skip", "Would remove"))
            self.say(f"Would skip {text}." for text, _advice in _taken(part, counts))
            if preview.unread:
                unread = f"{message_count_text(preview.unread)} {part.which}"
                self.say([f"The dry run has not read {unread}. The action itself reads them all."])
                total += Changed(refused=preview.unread)
        self.say(f"{fate.label}: {names}." for fate, names in self.audience.lines())
        self.say(self.audience.remarks())
        if total.problems:
            raise CommandError(lines(total.problems))
        return total

    def _apply(self, parts: Sequence[Part], logged: str, action: Action) -> Changed:
        total = Changed()
        taken: list[str] = []
        reason = self.options["reason"]
        with audited(f"{self.subject}.{action.verb.value}", logged, reason=reason) as entry:

            def count(seen: int, changed: int) -> None:
                entry.count = total.changed + changed  # The command may be interrupted.
                self.progress(seen)

            for part in parts:
                done = part.selected.apply(reason, count)
                total += done
                entry.count = total.changed
                entry.skipped = total.skipped
                if done.changed or done.skipped or done.unhandled:
                    number = part.counted(done.changed)
                    self.say([f"{_DONE[self.action.name]} {number} {part.which}."])
                self.say(self._skipped(part, done, "Skipped", "Removed"))
                taken += (f"Skipped {text}. {advice}" for text, advice in _taken(part, done))
            refuse_problems(entry, total.problems)
        if taken:
            raise CommandError(lines(taken), returncode=LEFT_ALONE)
        return total

    def _skipped(self, part: Part, counts: Changed, skipped: str, removed: str) -> Iterator[str]:
        if counts.handled:
            number = part.counted(counts.handled)
            yield f"{removed} {number} {part.which} that all consumers have handled since."
        if counts.forgotten:
            yield f"{skipped} {forgotten_text(counts.forgotten)} {self.including}"
        if counts.discarded:
            yield f"{skipped} {discarded_text(counts.discarded)}"
        if counts.passed:
            yield f"{skipped} {out_of_order_text(counts.passed)} To accept that, add --out-of-order."
        if counts.partly:
            yield partly_text(counts.partly)
        if counts.unhandled:
            yield f"{skipped} {self.unhandled_text(counts.unhandled)}"


def refuse_problems(entry: AuditEntry, problems: Sequence[str]) -> None:
    """If there are problems, record them in the audit log and raise ``CommandError``."""
    if problems:
        entry.outcome = AuditOutcome.PARTIAL if entry.count else AuditOutcome.FAILED
        entry.details = " ".join(problems)
        raise CommandError(lines(problems))


def _taken(part: Part, counts: Changed) -> Iterator[tuple[str, str]]:
    """Yield the work that a relay or a worker has at the moment, and what to do about it."""
    if counts.in_flight:
        text = f"{part.counted(counts.in_flight)} that a relay is publishing"
        yield text, "Run this command again in a moment."
    if counts.running:
        text = f"{part.counted(counts.running)} that a handler is running"
        yield (
            text,
            "If the handler fails, run this command again. To interrupt it, use outbox_stop.",
        )


def _largest(preview: Preview) -> Iterator[str]:
    """Yield a line for each of the largest groups, and one line for all other groups."""
    largest = sorted(preview.groups.items(), key=lambda each: (-each[1], each[0]))[:_GROUPS]
    for (status, topic, error), number in largest:
        yield f"{number:>10,}  {status:<9}  {topic}  {error}".rstrip()
    others = preview.counts.changed - sum(number for _group, number in largest)
    if others > 0:
        yield f"{others:>10,}  with other topics or errors"
