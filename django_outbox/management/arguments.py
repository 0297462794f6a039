"""Shared code for management commands: message filters, progress and error messages."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError, _ArgumentGroup
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from shlex import quote
from time import monotonic
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError, OutputWrapper
from django.db import Error as DatabaseError
from django.db import InterfaceError, OperationalError, connections

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.databases.errors import is_denied, is_transient, is_unmigrated
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.times import moment_or_age
from django_outbox.messages.routing import fitting_topic, pattern_regex
from django_outbox.models import AuditEntry, Status
from django_outbox.operations.messages.changes import Progress
from django_outbox.operations.messages.selection import YEARS, Selection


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
    "A message must match every option that you give. If an option can be repeated, the message must"
    " match one of its values."
)


def add_filters(
    parser: ArgumentParser, statuses: Sequence[Status], moment: str = "Enqueued"
) -> None:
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
    add_shared_filters(group, error="the last error", moment=moment)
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
        " and dead letters of this consumer task. Can be repeated, but not combined with --topic.",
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
    add_message_ids(
        group,
        "Select the work with these ids, wherever it is. Give a message id, the short id that a list shows, or the id of a durable task.",
    )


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


def message_id(text: str) -> str:
    """Validate a command-line argument as a UUID or a short id, ignoring quotes and punctuation around it."""
    # The relay and the workers import this module, and must not load the optional parts.
    from django_outbox.operations.messages.pasted import unwrapped
    from django_outbox.operations.selected.ids import short_id_in

    try:
        return short_id_in(text) or str(UUID(unwrapped(text)))
    except ValueError:
        raise ArgumentTypeError(
            f"{text!r} is not a valid message id. Give a UUID, or the short id that a list shows"
        ) from None


def full_ids(given: Iterable[UUID | str] | None) -> list[UUID]:
    """Return the ids that ``--id`` names. A short id must be unique among all outboxes."""
    from django_outbox.operations.selected.ids import full_id

    try:
        # The keywords of call_command() have not been through argparse.
        return [full_id(message_id(str(each))) for each in given or ()]
    except (ArgumentTypeError, OutboxError) as error:
        raise CommandError(str(error)) from None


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


def aggregate_hint(selection: Selection) -> Iterator[str]:
    """Yield how ``--aggregate`` without a colon was read, for a selection that matches nothing."""
    given = selection.aggregate_type
    if not given or selection.aggregate_id:
        return
    # Lists show an aggregate as "order 7".
    meant = given.replace(" ", ":", 1) if " " in given else f"TYPE:{given}"
    yield (
        f"{given!r} was read as the type of an aggregate. For one aggregate, write"
        f" --aggregate {quote(meant)}."
    )


def parse_selection(options: Mapping[str, Any], now: Callable[[], datetime]) -> Selection:
    """Return the ``Selection`` that a command's filters describe, for messages or dead letters.

    An age such as ``2h`` is subtracted from ``now()``. Raise ``CommandError`` if a value is invalid, or
    if the options cannot be combined.
    """
    from django_outbox.operations.selected.ids import with_calls_of_tasks

    if options["task"] and options["topic"]:
        raise CommandError(
            "--task cannot be combined with --topic. To select both, run the command once for each."
            " To select one consumer's events of a topic, write --consumer NAME instead of --task, or"
            " --queue NAME in outbox_dead_letters."
        )
    try:
        # The keywords of call_command() have not been through argparse.
        since, until = (_moment(name, options[name], now) for name in ("since", "until"))
    except ArgumentTypeError as error:
        raise CommandError(str(error)) from None
    type_, _, id_ = (options["aggregate"] or "").partition(":")
    selection = Selection(
        topics=tuple(options["topic"] or ()),
        tasks=tuple(options["task"] or ()),
        error=options["error"] or "",
        since=since,
        until=until,
        message_ids=with_calls_of_tasks(options["message_ids"]),
        aggregate_type=type_,
        aggregate_id=id_,
        correlation_id=(options.get("correlation_id") or "").strip(),
        numbers=options.get("numbers") or "",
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


#: The exit code if some selected work was skipped, for example because a relay or a worker has it.
LEFT_ALONE = 3
#: The exit code after Ctrl-C, following the shell convention.
INTERRUPTED = 130
#: Seconds between two progress lines if the output is not a terminal.
_PROGRESS = 10.0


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
