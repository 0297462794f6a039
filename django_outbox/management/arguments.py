"""Shared code for management commands: message filters, dry runs, progress and error messages."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError, _ArgumentGroup
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from time import monotonic
from typing import Any, ClassVar, NamedTuple
from uuid import UUID

from django.core.management.base import CommandError, OutputWrapper
from django.db import Error as DatabaseError
from django.db import InterfaceError, OperationalError, connections
from django.db.models import Q

from django_outbox.databases import outbox_alias
from django_outbox.databases.base import chunks
from django_outbox.databases.clock import read_clock
from django_outbox.databases.errors import is_denied, is_transient, is_unmigrated
from django_outbox.exceptions import OutboxError
from django_outbox.logs import message_count_text
from django_outbox.logs.times import moment_or_age
from django_outbox.management.outboxes import in_each_outbox
from django_outbox.management.output import OutboxCommand
from django_outbox.messages.routing import fitting_topic, pattern_regex
from django_outbox.models import AuditEntry, Status
from django_outbox.operations.audit import audited, described
from django_outbox.operations.messages.changes import Action, Changed, Progress
from django_outbox.operations.messages.forgotten import Include, discarded_text, forgotten_text
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import YEARS, Selection, every_message


@contextmanager
def database_errors_in_words() -> Iterator[None]:
    """Convert database errors that an operator can fix into ``CommandError``.

    Other errors keep their traceback. Use it as a context manager or as a decorator.
    """
    try:
        yield
    except DatabaseError as error:
        if is_unmigrated(error):
            where = [note for note in getattr(error, "__notes__", ()) if "The outbox is" in note]
            raise CommandError(
                " ".join(
                    ["The outbox tables are missing or out of date. Run manage.py migrate.", *where]
                )
            ) from error
        is_away = isinstance(error, OperationalError | InterfaceError)
        if not (is_away or is_denied(error) or is_transient(error)):
            raise
        # Show only the first line of the driver's message, because later lines may quote row data.
        reason = str(error).partition("\n")[0]
        raise CommandError(
            f"The database is unavailable or refused the command: {reason}"
        ) from error


@contextmanager
def outbox_errors_in_words() -> Iterator[None]:
    """Convert an ``OutboxError`` into a ``CommandError`` with the same message."""
    try:
        yield
    except OutboxError as error:
        raise CommandError(str(error)) from error


@contextmanager
def errors_in_words() -> Iterator[None]:
    """Convert both kinds of error and Ctrl-C, for commands that commit their work in chunks."""
    try:
        with database_errors_in_words(), outbox_errors_in_words():
            yield
    except KeyboardInterrupt:
        raise CommandError(
            "Interrupted. The changes made so far have been saved.", returncode=INTERRUPTED
        ) from None


def add_database_argument(parser: ArgumentParser) -> None:
    """Add the option ``--database``."""
    parser.add_argument(
        "--database",
        choices=list(connections),
        help="The alias of the outbox's database. Default: all of OUTBOX['DATABASES'].",
    )


# The options that select messages.

#: The help text of a group of filters.
HOW_FILTERS_COMBINE = (
    "A message must match every option that you give, except that --task and --topic add up: it must"
    " match either of them. If an option can be repeated, the message must match one of its values."
)


def add_filters(parser: ArgumentParser, statuses: Sequence[Status]) -> None:
    """Add the options that select outbox messages.

    ``--status`` is added only if there are several ``statuses``. The first one is its default.
    """
    group = parser.add_argument_group("which messages", HOW_FILTERS_COMBINE)
    if len(statuses) > 1:
        group.add_argument(
            "--status",
            action="append",
            type=lambda text: text.strip().lower(),
            choices=[status.value for status in statuses],
            help="Select messages with this status. Can be repeated. Default:"
            f" {statuses[0].value}.",
        )
    add_shared_filters(group, error="the last error", moment="Enqueued")
    group.add_argument(
        "--aggregate",
        type=aggregate_name,
        metavar="TYPE[:ID]",
        help="Select the messages of one aggregate, or of all aggregates of one type.",
    )
    group.add_argument(
        "--correlation-id",
        type=not_empty,
        metavar="ID",
        help="Select messages with this correlation id.",
    )
    group.add_argument(
        "--all", action="store_true", help="Select all messages instead of using filters."
    )


def add_shared_filters(group: ArgumentParser | _ArgumentGroup, *, error: str, moment: str) -> None:
    """Add the filter options that apply to both outbox messages and dead letters.

    The help texts use ``error`` for the text that ``--error`` searches, such as "the last error",
    and ``moment`` for the time that ``--since`` and ``--until`` compare, such as "Enqueued".
    """
    group.add_argument(
        "--topic",
        action="append",
        type=topic_pattern,
        metavar="PATTERN",
        help="Select by topic or pattern. '*' matches one word and '#' matches any number of"
        " words, as in 'invoice.*'. Can be repeated.",
    )
    group.add_argument(
        "--task",
        action="append",
        type=task_name,
        metavar="NAME",
        help="Select the calls of this Django task or durable Celery task, or the deliveries"
        " and dead letters of this consumer task. Can be repeated. With --topic, a message is"
        " selected if it matches either option.",
    )
    group.add_argument(
        "--error",
        type=not_empty,
        metavar="TEXT",
        help=f"Select messages if {error} contains this text.",
    )
    group.add_argument(
        "--since",
        type=moment_or_age,
        metavar="TIME",
        help=f"{moment} at or after this time. Give an ISO 8601 time, or an age such as 2h or 3d.",
    )
    group.add_argument(
        "--until",
        type=moment_or_age,
        metavar="TIME",
        help=f"{moment} before this time. The format is the same as for --since.",
    )
    add_message_ids(group, "Select the messages with these ids.")


def add_message_ids(group: ArgumentParser | _ArgumentGroup, text: str) -> None:
    """Add the option ``--id``, with ``text`` as its help. It takes one or more message ids and may be repeated."""
    group.add_argument(
        "--id",
        nargs="+",
        action="extend",
        type=message_id,
        metavar="MESSAGE_ID",
        dest="message_ids",
        help=text,
    )


def task_name(text: str) -> str:
    """Validate a command-line argument as the name of one task, and return it."""
    if not fitting_topic(text) or "*" in text or "#" in text:
        raise ArgumentTypeError("must be the full name of one task. For a pattern, use --topic.")
    return text.strip()


def not_empty(text: str) -> str:
    """Return a command-line argument unchanged, or raise ``ArgumentTypeError`` if it is blank."""
    # A blank value usually comes from an unset shell variable. Ignoring the filter would select far
    # more messages than intended.
    if not text.strip():
        raise ArgumentTypeError("is empty: give a value, or leave it out")
    return text


def topic_pattern(text: str) -> str:
    """Validate a command-line argument as a topic pattern and return it."""
    try:
        pattern_regex(text.strip())
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None
    return text.strip()


def aggregate_name(text: str) -> str:
    """Validate a command-line argument as ``TYPE`` or ``TYPE:ID``, and return it."""
    name = not_empty(text).strip()
    if name.endswith(":"):
        raise ArgumentTypeError(f"{name!r} has no id. Write TYPE:ID, or TYPE for all of that type")
    return name


def message_id(text: str) -> UUID:
    """Parse a command-line argument as a UUID, ignoring surrounding quotes and punctuation."""
    from django_outbox.operations.messages.pasted import unwrapped

    try:
        return UUID(unwrapped(text))
    except ValueError:
        raise ArgumentTypeError(
            f"{text!r} is not a valid message id. A message id is a UUID"
        ) from None


def selection_from(options: Mapping[str, Any], statuses: Sequence[Status]) -> Selection:
    """Return the selection of messages that the command's options describe.

    Raise ``CommandError`` unless the options contain either filters or ``--all``, but not both.
    """
    # Measure ages with the database's clock, which also set the messages' timestamps.
    selection = parse_selection(options, lambda: read_clock(outbox_alias()))
    if not options["all"] and selection == Selection():
        raise CommandError(
            "No messages are selected. Give a filter (--topic, --task, --aggregate, --error,"
            " --since, --until, --id, --correlation-id), or --all. Add --dry-run to preview"
            " the result."
        )
    chosen = options.get("status") or [statuses[0]]
    return replace(selection, statuses=frozenset(Status(status) for status in chosen))


def parse_selection(options: Mapping[str, Any], now: Callable[[], datetime]) -> Selection:
    """Return the ``Selection`` that a command's filters describe, for messages or dead letters.

    An age such as ``2h`` is subtracted from ``now()``. Raise ``CommandError`` if a value is invalid, or
    if filters are combined with ``--all``.
    """
    try:
        # The keywords of call_command() have not been through argparse.
        since, until = (_moment(name, options[name], now) for name in ("since", "until"))
        ids = tuple(message_id(str(each)) for each in options["message_ids"] or ())
    except ArgumentTypeError as error:
        raise CommandError(str(error)) from None
    type_, _, id_ = (options["aggregate"] or "").partition(":")
    selection = Selection(
        topics=tuple(options["topic"] or ()),
        tasks=tuple(options["task"] or ()),
        error=options["error"] or "",
        since=since,
        until=until,
        message_ids=ids,
        aggregate_type=type_,
        aggregate_id=id_,
        correlation_id=(options.get("correlation_id") or "").strip(),
        cause=options.get("cause") or "",
        location=options.get("location") or "",
    )
    if options["all"] and selection != Selection():
        raise CommandError(
            "--all cannot be combined with filters. Remove either --all or the filters."
        )
    return selection


def _moment(name: str, given: Any, now: Callable[[], datetime]) -> datetime | None:
    """Return the time that the option ``name`` gives, or raise ``CommandError`` if it is out of range."""
    if given is None:
        return None
    if isinstance(given, str):
        given = moment_or_age(given)
    with suppress(OverflowError):
        moment: datetime = now() - given if isinstance(given, timedelta) else given
        if moment.year in YEARS:
            return moment
    raise CommandError(f"--{name} must be a time between the years {YEARS[0]} and {YEARS[-1]}.")


# What ``outbox_requeue``, ``outbox_discard`` and ``outbox_replay`` have in common.

#: The exit code if some selected messages were skipped because they are being published.
LEFT_ALONE = 3
#: The exit code after Ctrl-C, following the shell convention.
INTERRUPTED = 130
#: The maximum number of message groups that --dry-run lists.
_GROUPS = 10
#: Seconds between two progress lines if the output is not a terminal.
_PROGRESS = 10.0


class MessageGroup(NamedTuple):
    """The columns by which --dry-run groups messages."""

    status: str
    topic: str
    error: str
    """The beginning of the first line of the messages' last error."""


class SkippedRows(NamedTuple):
    """The primary keys of the messages that --dry-run counts as skipped, for each reason."""

    forgotten: set[int]
    discarded: set[int]
    not_taken: set[int]


class ActionCommand(OutboxCommand):
    """The base class of commands that change selected messages in chunks and support --dry-run."""

    action: Action
    done: ClassVar[str]
    reason_help: ClassVar[str] = "A note for the audit log. Do not include personal data."
    including: ClassVar[str] = "To accept a repeat, select the messages with --id."
    """How to send the messages that are skipped because an inbox may have forgotten them."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        add_filters(parser, self.action.statuses)
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Show how many messages match, without changing them.",
        )
        parser.add_argument("--reason", default="", help=self.reason_help)
        add_database_argument(parser)

    @in_each_outbox
    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        selection = selection_from(options, self.action.statuses)
        with ProgressLine(self.stderr, options["verbosity"]) as progress:
            self.run(selection, progress, options)

    def run(self, selection: Selection, progress: ProgressLine, options: dict[str, Any]) -> None:
        """Change the selected messages, or only count them with ``--dry-run``, and print the result."""
        search = selection.search(
            self.takes(selection, options),
            is_tried=self.action.is_for_tried,
            on_progress=progress.looked_through,
        )
        if options["dry_run"]:
            self._preview(selection, search, options)
            return
        which = self.describe(selection, options)
        with audited(
            f"messages.{self.action.name}", which, reason=options.get("reason", "")
        ) as entry:
            done = self.apply(search, progress.counting_in(entry), options)
            entry.count, entry.skipped = (
                done.changed,
                done.in_flight + done.forgotten + done.discarded,
            )
        progress.end()
        if not (entry.count or entry.skipped):
            self._say_nothing_matches(selection, options)
            return
        self.stdout.write(
            f"{self.done} {message_count_text(done.changed)} ({selection.describe()})."
        )
        self._say_skipped("Skipped", done.forgotten, done.discarded)
        if done.in_flight:
            raise CommandError(
                f"Skipped {message_count_text(done.in_flight)} that a relay is publishing. Run"
                " this command again in a moment.",
                returncode=LEFT_ALONE,
            )

    def describe(self, selection: Selection, options: dict[str, Any]) -> str:
        """Return the description of the selected messages for the audit log, with personal values masked."""
        return described(selection)

    def takes(self, selection: Selection, options: dict[str, Any]) -> Q:
        """Return the query condition for the messages that the command changes or a dry run counts."""
        return self.action.takes_from(selection)

    def apply(self, search: MessageSearch, progress: Progress, options: dict[str, Any]) -> Changed:
        """Apply the action to the messages that the search finds."""
        return self.action.apply(
            search, reason=options.get("reason", ""), progress=progress, include=_included(options)
        )

    def skipped(self, ids: list[int], options: dict[str, Any]) -> SkippedRows:
        """Return those of these primary keys that the action would skip."""
        forgotten = set[int]()
        for chunk in chunks(ids):
            rows = every_message().filter(id__in=chunk)
            found = self.action.skips(rows, _included(options)).forgotten
            forgotten.update(rows.filter(message_id__in=found).values_list("id", flat=True))
        return SkippedRows(forgotten, set(), set())

    def say_not_taken(self, number: int, options: dict[str, Any]) -> None:
        """Report the messages that are skipped because no consumer would take them. Only a replay has any."""
        return

    def _say_skipped(self, verb: str, forgotten: int, discarded: int) -> None:
        if forgotten:
            self.stdout.write(f"{verb} {forgotten_text(forgotten)} {self.including}")
        if discarded:
            self.stdout.write(f"{verb} {discarded_text(discarded)}")

    def _preview(
        self, selection: Selection, search: MessageSearch, options: dict[str, Any]
    ) -> None:
        found: Counter[MessageGroup] = Counter()
        in_flight = forgotten = discarded = not_taken = 0
        for batch in search.batches():
            skipped = self.skipped([match.id for match in batch.matches], options)
            for match in batch.matches:
                if match.is_in_flight:
                    in_flight += 1
                elif match.id in skipped.forgotten:
                    forgotten += 1
                elif match.id in skipped.discarded:
                    discarded += 1
                elif match.id in skipped.not_taken:
                    not_taken += 1
                else:
                    error = match.error.partition("\n")[0].strip()
                    found[MessageGroup(match.status, match.topic, error)] += 1
        if not (found or in_flight or forgotten or discarded or not_taken):
            self._say_nothing_matches(selection, options)
            return
        self.say_not_taken(not_taken, options)
        number = message_count_text(found.total())
        self.stdout.write(f"Would {self.action.name} {number} ({selection.describe()}).")
        for line in largest_groups(found):
            self.stdout.write(line)
        self._say_skipped("Would skip", forgotten, discarded)
        if in_flight:
            self.stdout.write(
                f"Would skip {message_count_text(in_flight)} that a relay is publishing."
            )

    def _say_nothing_matches(self, selection: Selection, options: dict[str, Any]) -> None:
        text = f"Nothing to {self.action.name}: no message matches ({selection.describe()})."
        others = self.action.statuses[1:]
        if others and not options["status"]:
            text += f" To search other messages, add --status {others[0].value}."
        if Status.DEAD in selection.statuses:
            text += " For messages that failed in a consumer, use outbox_dead_letters."
        self.stdout.write(text)


def _included(options: dict[str, Any]) -> Include:
    return Include.UNSEEN if options["message_ids"] else Include.NONE


class ProgressLine(AbstractContextManager["ProgressLine"]):
    """Reports a command's progress.

    On a terminal it keeps updating one line. Otherwise it writes a new line at most every ten
    seconds. With verbosity 0 it writes nothing.
    """

    def __init__(self, stream: OutputWrapper, verbosity: int) -> None:
        self._stream = stream
        self._is_quiet = verbosity == 0
        self._is_terminal = stream.isatty()
        self._next = monotonic() + (0.5 if self._is_terminal else _PROGRESS)
        self._has_written = False

    def __exit__(self, *exception: object) -> None:
        self.end()

    def end(self) -> None:
        """End the line on a terminal, so that other output can follow."""
        if self._has_written and self._is_terminal:
            self._stream.write("")
        self._has_written = False

    def __call__(self, seen: int) -> None:
        """Report the number of messages processed so far."""
        self._write(message_count_text(seen))

    def counting_in(self, entry: AuditEntry) -> Progress:
        """Return a callback that also counts in the audit entry, in case the command is interrupted."""

        def count(seen: int) -> None:
            entry.count = seen
            self(seen)

        return count

    def rows(self, number: int) -> None:
        """Report the number of rows deleted so far."""
        self._write(f"Deleted {number:,} rows")

    def looked_through(self, rows: int) -> None:
        """Report the number of rows searched so far."""
        self._write(f"Scanned {rows:,} rows")

    def _write(self, text: str) -> None:
        if self._is_quiet or monotonic() < self._next:
            return
        self._has_written = True
        if self._is_terminal:
            self._next = monotonic() + 0.2
            self._stream.write(f"\r{text} …\x1b[K", ending="")
            self._stream.flush()
        else:
            self._next = monotonic() + _PROGRESS
            self._stream.write(f"{text} so far.")


def largest_groups(groups: Counter[MessageGroup]) -> Iterator[str]:
    """Yield a line for each of the largest message groups, and one line for all other groups."""
    largest = sorted(groups.items(), key=lambda each: (-each[1], each[0]))
    for (status, topic, error), number in largest[:_GROUPS]:
        yield f"{number:>10,}  {status:<9}  {topic}  {error}".rstrip()
    if others := largest[_GROUPS:]:
        number = sum(number for _, number in others)
        yield f"{number:>10,}  of {len(others):,} other kinds"
