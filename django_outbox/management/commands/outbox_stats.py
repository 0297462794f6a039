"""``manage.py outbox_stats``: show the state of the outbox, for people and for monitoring scripts."""

from __future__ import annotations

import json
import textwrap
from argparse import ArgumentParser
from collections.abc import Iterator
from datetime import timedelta
from time import sleep
from typing import Any, Final

from django.core.management.base import CommandError
from django.db import connections

from django_outbox.databases import outbox_alias, serving
from django_outbox.management.arguments import database_errors_in_words
from django_outbox.management.output import OutboxCommand, Verbatim, lines
from django_outbox.operations.states import MessageState, explain
from django_outbox.operations.stats import FailureGroup, RelaySeen, Stats, collect_stats
from django_outbox.operations.troubles import Trouble, troubles
from django_outbox.text import printable
from django_outbox.times import duration, in_words, with_zone

#: The exit code if a message or an external request has waited longer than --max-age.
TOO_OLD: Final = 2
_CLEAR: Final = Verbatim("\x1b[H\x1b[2J")


class Command(OutboxCommand):
    """Shows message counts, waiting times, throughput, failures and relays.

    The queries read only a limited number of rows, even if the table is large.
    """

    help = (
        "Shows message counts, waiting times, failures and relays. Use --max-age to run it"
        " as a health check."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--json", action="store_true", help="Print the statistics as one line of JSON."
        )
        parser.add_argument(
            "--watch",
            nargs="?",
            type=float,
            const=2.0,
            metavar="SECONDS",
            help="Repeat at this interval until interrupted. Default: 2 seconds.",
        )
        parser.add_argument(
            "--max-age",
            type=duration,
            metavar="DURATION",
            help="Exit with code 2 if a message has been due, or the outcome of an external"
            " request has been unknown, for longer than this. Examples: 90s, 15m, 2h.",
        )
        parser.add_argument("--database", help="The alias of the outbox's database.")

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        alias, seconds = options["database"], options["watch"]
        if alias is not None and alias not in connections:
            raise CommandError(f"DATABASES has no {alias!r}. It has: {', '.join(connections)}.")
        if seconds is not None and seconds <= 0:
            raise CommandError("--watch takes a number of seconds above 0.")
        stats = self._show(alias, options)
        try:
            while seconds is not None:
                sleep(seconds)
                stats = self._show(alias, options)
        except KeyboardInterrupt:
            self.stdout.write("")
        if options["max_age"] is not None:
            _fail_if_too_old(stats, options["max_age"])

    def _show(self, alias: str | None, options: dict[str, Any]) -> Stats:
        with serving(alias or outbox_alias()):
            stats = collect_stats(database=alias).with_dead_letters()
        if options["json"]:
            self.stdout.write(json.dumps(stats.as_json()))
        else:
            if options["watch"] is not None and self.stdout.isatty():
                self.stdout.write(_CLEAR, ending="")
            self.stdout.write(stats_text(stats))
        self.stdout.flush()
        return stats


def _fail_if_too_old(stats: Stats, max_age: timedelta) -> None:
    found = troubles(stats, max_age=max_age)
    if Trouble.TOO_OLD in found:
        what, age = "A message has been due", stats.oldest_due
    elif Trouble.CALLS_UNRESOLVED in found:
        what, age = "The outcome of a call to another system has been unknown", stats.calls.oldest
    else:
        return
    text = f"{what} for {in_words(age or timedelta(0))}, longer than {in_words(max_age)}."
    raise CommandError(text, returncode=TOO_OLD)


# The stats as plain text of at most 80 columns.

_WIDTH: Final = 80


def stats_text(stats: Stats) -> str:
    """Return the statistics as text for a terminal."""
    return lines([*_head(stats), "", *_counts(stats), *_failures(stats), *_relays(stats)])


def _head(stats: Stats) -> Iterator[str]:
    yield f"Outbox at {with_zone(stats.taken_at)}"
    due = stats.oldest_due
    yield f"  oldest due    {'nothing is due' if due is None else f'{in_words(due)} ago'}"
    rate = stats.published_per_minute
    yield f"  published     {'not known: rows are deleted' if rate is None else f'{rate:,.0f} a minute'}"
    if stats.latency is not None:
        median, p99 = in_words(stats.latency.median), in_words(stats.latency.p99)
        yield f"  latency       {median} median, {p99} p99"
    if stats.broker_down:
        yield (
            f"  broker down   {', '.join(stats.broker_down)}: its messages wait, no attempt is counted"
        )
    if stats.calls.oldest is not None:
        yield f"  calls         {stats.calls.count} to other systems without a known outcome,"
        yield f"                the oldest for {in_words(stats.calls.oldest)}: see outbox_calls"
    for queue, number in stats.dead_letters.items():
        if number is None:
            line = f"  dead letters  unknown: the broker gave no count for {queue}"
            yield line[:_WIDTH]
        elif number:
            yield f"  dead letters  {number:,} in {queue}: see outbox_dead_letters"[:_WIDTH]


def _counts(stats: Stats) -> Iterator[str]:
    for state in MessageState:
        yield f"{stats.counts[state]!s:>14}  {state.label:<10}  {state.meaning}"


def _failures(stats: Stats) -> Iterator[str]:
    if stats.failures:
        yield ""
        yield "Failures"
    explained = set[str]()
    for group in stats.failures:
        yield from _failure(group)
        what_to_do = explain(group.error)
        if what_to_do not in explained:
            explained.add(what_to_do)
            yield from textwrap.wrap(
                what_to_do, _WIDTH, initial_indent=" " * 18, subsequent_indent=" " * 18
            )
    if stats.has_more_failures:
        yield "                … and maybe others: these are the most frequent"


def _failure(group: FailureGroup) -> Iterator[str]:
    number = f"{group.count:,}{'+' if group.is_estimate else ''}"
    yield f"{number:>14}  {group.state:<10}  {group.topic}"[:_WIDTH]
    error = group.error or "no error was recorded"
    yield from textwrap.wrap(
        printable(error), _WIDTH, initial_indent=" " * 16, subsequent_indent=" " * 16
    )


def _relays(stats: Stats) -> Iterator[str]:
    yield ""
    alive = stats.relays_alive
    yield f"Relays: {len(alive)} running" if alive else "Relays: none running. Start outbox_relay."
    for relay in alive:
        yield from _relay(relay)
    for relay in stats.relays_missing:
        yield f"  {relay.name} vanished, last seen {with_zone(relay.seen_at)}: start it again"[
            :_WIDTH
        ]


def _relay(relay: RelaySeen) -> Iterator[str]:
    yield f"  {relay.name}, since {with_zone(relay.started_at)}"[:_WIDTH]
    for alias, reason in relay.open_breakers.items():
        down = printable(f"{alias} is down: {reason}")
        yield from textwrap.wrap(down, _WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 6)
