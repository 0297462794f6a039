"""``manage.py outbox_stats``: show the state of the outbox, for people and for monitoring scripts."""

from __future__ import annotations

import json
import textwrap
from argparse import ArgumentParser
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from time import sleep
from typing import Any, Final

from django.core.management.base import CommandError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias, serving
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.foundation.logs.names import shown_name, with_kind
from django_outbox.foundation.logs.text import printable
from django_outbox.foundation.logs.times import duration, in_words, with_zone
from django_outbox.management.arguments import database_errors_in_words
from django_outbox.management.one_message import state_lines, states_of
from django_outbox.management.output import OutboxCommand, Verbatim, lines
from django_outbox.operations.diagnoses import diagnose, headline, overdue
from django_outbox.operations.diagnoses.merging import Problem, by_cause
from django_outbox.operations.diagnoses.publishing import advice_in_outbox
from django_outbox.operations.diagnoses.workers import affected_by
from django_outbox.operations.messages.states import OUTBOX_STATES, MessageState
from django_outbox.operations.monitoring.backlog import delivery_row
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER, QUEUE, FlowRow
from django_outbox.operations.monitoring.outboxes import left_out, left_out_note, unreadable
from django_outbox.operations.monitoring.queue_table import stored_queues
from django_outbox.operations.monitoring.stats import FailureGroup, Stats
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.monitoring.tallies import STATES, TASK, with_all_calls
from django_outbox.operations.monitoring.waiting_events import with_events_in_outbox
from django_outbox.runtime.visiting import read_each

#: The exit code if a message or an external request has waited longer than --max-age.
TOO_OLD: Final = 2
#: The seconds for which the command waits for one of several databases.
_PATIENCE: Final = 20.0
_CLEAR: Final = Verbatim("\x1b[H\x1b[2J")
#: The commands that do what the dashboard's buttons do, by the code of the problem and their purpose.
_COMMANDS: Final = {
    "dead": {
        "List": "outbox_requeue --all --dry-run",
        "Requeue": "outbox_requeue --all",
        "Discard": "outbox_discard --all --reason REASON",
    },
    "dead_letters": {
        "List": "outbox_dead_letters",
        "Requeue": "outbox_dead_letters --requeue --id ID",
        "Discard": "outbox_dead_letters --discard --id ID --reason REASON",
    },
    "handler_hangs": {"Stop": "outbox_stop ID --reason REASON"},
}


class Command(OutboxCommand):
    """Shows message counts, waiting times, throughput, failures, relays, consumers and problems.

    The queries read only a limited number of rows, even if the table is large.
    """

    help = (
        "Shows the problems, and how much work is waiting. With -v 2, it also lists each state, queue, consumer"
        " and process. Use --max-age to run it as a health check."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--json", action="store_true", help="Print the statistics as one line of JSON."
        )
        parser.add_argument(
            "--watch",
            action=Tuning,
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
            " request has been unknown, for longer than this. That includes the messages and"
            " calls that wait for a consumer or a worker, unless a pause or a limit delays them."
            " Examples: 90s, 15m, 2h.",
        )
        parser.add_argument(
            "--id",
            help="Show one message's state for each consumer. Give its id, short id, task id or"
            " sender's id.",
        )
        parser.add_argument(
            "--database",
            help="The alias of the outbox's database. Default: all of OUTBOX['DATABASES'].",
        )

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        alias, seconds = options["database"], options["watch"]
        if alias is not None and alias not in connections:
            raise CommandError(f"DATABASES has no {alias!r}. It has: {', '.join(connections)}.")
        if seconds is not None and seconds <= 0:
            raise CommandError("--watch takes a number of seconds above 0.")
        if options["id"] is not None:
            self._show_message(alias, options)
            return
        omitted = [] if alias else left_out()
        found = self._show(alias, omitted, options)
        try:
            while seconds is not None:
                sleep(seconds)
                found = self._show(alias, omitted, options)
        except KeyboardInterrupt:
            self.stdout.write("")
        for name, each in found.items():
            if isinstance(each, Exception):
                raise CommandError(unreadable(name, each).summary)
        for name, each in found.items():
            if options["max_age"] is not None and isinstance(each, Stats):
                _fail_if_too_old(each, options["max_age"], f"In {name}: " if name else "")

    def _show_message(self, alias: str | None, options: dict[str, Any]) -> None:
        if options["watch"] is not None or options["max_age"] is not None:
            raise CommandError("--id cannot be combined with --watch or --max-age.")
        aliases = [alias] if alias else listed_aliases() or [outbox_alias()]
        messages, failures = states_of(str(options["id"]).strip(), aliases)
        if options["json"]:
            self.stdout.write(json.dumps({"messages": messages}))
        else:
            for each in messages:
                self.stdout.write(lines(state_lines(each)))
        if failures:
            raise CommandError(lines(failures))

    def _show(
        self, alias: str | None, omitted: list[str], options: dict[str, Any]
    ) -> dict[str, Stats | Exception]:
        """Print and return the statistics by alias. That of a single outbox is an empty string."""
        found: dict[str, Stats | Exception]
        if alias is None and listed_aliases():
            found = read_each(listed_aliases(), lambda it: collect_status(database=it), _PATIENCE)
        else:
            with serving(alias or outbox_alias()):
                found = {"": collect_status(database=alias)}
        if options["json"]:
            self.stdout.write(
                json.dumps(_as_json(found) | ({"left_out": omitted} if omitted else {}))
            )
        else:
            if options["watch"] is not None and self.stdout.isatty():
                self.stdout.write(_CLEAR, ending="")
            is_detailed = options["verbosity"] > 1
            for name, each in found.items():
                if name:
                    self.stdout.write(lines(["", f"Database {name}:"]))
                self.stdout.write(
                    stats_text(
                        each, options["max_age"], is_detailed=is_detailed, alias=name or alias
                    )
                    if isinstance(each, Stats)
                    else unreadable(name, each).summary
                )
            if not is_detailed:
                self.stdout.write("Add -v 2 to see each state, queue, consumer and process.")
            if omitted:
                self.stdout.write(lines(["", *_wrapped(left_out_note(omitted), 0)]))
        self.stdout.flush()
        return found


def _as_json(found: dict[str, Stats | Exception]) -> dict[str, Any]:
    parts: dict[str, dict[str, Any]] = {
        alias: each.as_json() | {"problems": [it.as_json() for it in diagnose(each)]}
        if isinstance(each, Stats)
        else {"problems": [unreadable(alias, each).as_json()]}
        for alias, each in found.items()
    }
    problems = [it | {"database": alias} for alias in parts for it in parts[alias]["problems"]]
    return parts.get("") or {"databases": parts, "problems": problems}


def _fail_if_too_old(stats: Stats, max_age: timedelta, prefix: str) -> None:
    if late := overdue(stats, max_age):
        raise CommandError(prefix + late[0].summary, returncode=TOO_OLD)


# The stats as plain text of at most 80 columns.

_WIDTH: Final = 80


def stats_text(
    stats: Stats,
    max_age: timedelta | None = None,
    *,
    is_detailed: bool = False,
    alias: str | None = None,
) -> str:
    """Return the statistics as text for a terminal. A wait above ``max_age`` is among its problems.

    Unless ``is_detailed`` is true, the length depends only on the problems, not on the project's size.
    With ``alias``, the suggested commands select only that database.
    """
    limit = max_age and min(max_age, outbox_settings().alert_age)
    problems = by_cause(diagnose(stats, max_age=limit))
    text = [
        *_head(stats, is_detailed=is_detailed),
        *_problems(problems, alias, is_detailed=is_detailed),
        *_failures(stats, problems),
    ]
    details = (_counts, _relays, _flow, _queues, _deliveries, _consumers)
    for part in details if is_detailed else (_processes,):
        text += part(stats)
    return lines(text)


def _wrapped(text: str, indent: int) -> list[str]:
    margin = " " * indent
    # A break at a hyphen would split the names and options that people copy.
    return textwrap.wrap(
        printable(text),
        _WIDTH,
        initial_indent=margin,
        subsequent_indent=margin,
        break_on_hyphens=False,
    )


def _head(stats: Stats, *, is_detailed: bool) -> Iterator[str]:
    """Yield the time and the main figures, except for those that would say nothing."""
    figures = {
        "oldest due": _oldest_due(stats),
        "in outbox": _in_outbox(stats),
        "deliveries": _in_deliveries(stats),
        "in queues": _in_queues(stats),
        "published": _published(stats),
        "handled": _handled(stats),
    }
    if is_detailed and stats.latency is not None:
        median, p99 = in_words(stats.latency.median), in_words(stats.latency.p99)
        figures["latency"] = f"{median} median, {p99} p99"
    yield f"Outbox at {with_zone(stats.taken_at)}"
    for label, text in figures.items():
        yield from _labelled(label, text, 16)


def _labelled(label: str, text: str, indent: int) -> list[str]:
    """Wrap the text, with the label in the margin of its first line. An empty text has no lines."""
    found = _wrapped(text, indent)
    if found:
        found[0] = f"  {label}".ljust(indent) + found[0].lstrip()
    return found


def _oldest_due(stats: Stats) -> str:
    waits = [stats.oldest_due, *(each["due"].oldest for each in stats.tallies.values())]
    due = max((each for each in waits if each is not None), default=None)
    if due is not None:
        return f"{in_words(due)} ago"
    # A broker does not say how old its messages are.
    queues = (row for row in stats.flow if row.kind == QUEUE)
    return "nothing is due" if all(row.backlog == Count(0) for row in queues) else ""


def _in_outbox(stats: Stats) -> str:
    finished = (MessageState.PUBLISHED, MessageState.DISCARDED)
    return _listed({it.label: stats.counts[it] for it in OUTBOX_STATES if it not in finished})


def _in_deliveries(stats: Stats) -> str:
    # The calls of a task are also counted for the consumer that runs it.
    own = [each for each in stats.tallies.values() if each.kind != TASK]
    return _listed(
        {STATES[state].label: _sum(each[state].count for each in own) for state in STATES}
    )


def _in_queues(stats: Stats) -> str:
    """Return what waits outside the deliveries, such as in the queues of brokers."""
    rows = [row for row in stats.flow if (row.kind, row.name) not in stats.tallies]
    counts = {
        "waiting": _sum(row.backlog for row in rows),
        "retrying": _sum(row.retrying for row in rows),
        # Several queues can share one dead-letter queue.
        "dead": Count(sum(filter(None, stats.dead_letters.values()))),
    }
    return _listed(counts)


def _sum(counts: Iterable[Count | None]) -> Count:
    known = [each for each in counts if each is not None]
    return Count(sum(each.number for each in known), any(each.is_estimate for each in known))


def _listed(counts: Mapping[Any, Count]) -> str:
    return ", ".join(f"{count} {label}" for label, count in counts.items() if count.number)


def _published(stats: Stats) -> str:
    """Return the rate, unless no published message is stored, as in a service that only receives."""
    rate = stats.published_per_minute
    if rate is None or not stats.counts[MessageState.PUBLISHED].number:
        return ""
    return f"{rate:,.0f} a minute"


def _handled(stats: Stats) -> str:
    rows = [row for row in stats.flow if not row.queue]  # A queue includes its consumers.
    handled = sum(row.handled_per_minute or 0 for row in rows)
    failed = sum(row.failed_per_minute or 0 for row in rows)
    if failed:
        return f"{handled:,.0f} a minute ({failed:,.0f} failed attempts a minute)"
    return f"{handled:,.0f} a minute" if handled else ""


def _problems(
    problems: Sequence[Problem], alias: str | None, *, is_detailed: bool
) -> Iterator[str]:
    yield ""
    yield "Problems" if problems else headline([])[1]
    for problem in problems:
        each = problem.first
        yield from _labelled(problem.level, f"{each.summary} [{each.code}] {each.since}", 11)
        yield from (*_wrapped(each.details, 11), *_wrapped(each.advice, 11))
        affected = defaultdict[str, list[str]](list)
        for other in problem.others:
            if other.cause is each:  # Its summary would say the same again.
                affected[other.code].append(affected_by(other))
            else:
                # The details of one consumer's problems repeat its error.
                is_repeated = each.details and (other.subject, other.task) == (
                    each.subject,
                    each.task,
                )
                details = "" if is_repeated and not is_detailed else other.details
                yield from _wrapped(f"Also: {other.summary} [{other.code}] {details}", 11)
        if names := [
            ", ".join(dict.fromkeys(own)) + (f" [{code}]" if code != each.code else "")
            for code, own in affected.items()
        ]:
            yield from _wrapped(f"Affects: {', '.join(names)}", 11)
        yield from _commands(problem, alias)


def _commands(problem: Problem, alias: str | None) -> Iterator[str]:
    """Yield the commands for a problem. They are not wrapped, because people copy them."""
    option = f" --database {alias}" if alias else ""
    # The advice of a cause also covers the symptoms that name it.
    codes = [each.code for each in (problem.first, *problem.others) if not each.cause]
    for code in dict.fromkeys(codes):
        for purpose, command in _COMMANDS.get(code, {}).items():
            yield f"{'':11}{purpose}: manage.py {command}{option}"


def _counts(stats: Stats) -> Iterator[str]:
    yield ""
    if stats.tallies:
        yield "In the outbox, before any consumer or task"
    for state in OUTBOX_STATES:
        yield f"{stats.counts[state]!s:>14}  {state.label:<10}  {state.meaning_in_outbox}"


def _failures(stats: Stats, problems: Sequence[Problem]) -> Iterator[str]:
    if stats.failures:
        yield ""
        yield "Failures"
    explained = {each.first.advice for each in problems}
    for group in stats.failures:
        yield from _failure(group)
        what_to_do = advice_in_outbox(group.cause)
        if not any(what_to_do in each for each in explained):
            explained.add(what_to_do)
            yield from _wrapped(what_to_do, 18)
    if stats.has_more_failures:
        yield "                Only the most frequent failures are listed."


def _failure(group: FailureGroup) -> Iterator[str]:
    number = f"{group.count:,}{'+' if group.is_estimate else ''}"
    yield f"{number:>14}  {group.state:<10}  {group.topic}"[:_WIDTH]
    yield from _wrapped(group.text or "no error was recorded", 16)


def _processes(stats: Stats) -> Iterator[str]:
    yield ""
    counts = [_number_of_relays(stats)]
    if stats.consumers or stats.flow:
        counts.append(_number_of_consumers(stats))
    yield ". ".join(counts) + "."


def _number_of_relays(stats: Stats) -> str:
    return f"Relays: {len(stats.relays_alive) or 'none'} running"


def _number_of_consumers(stats: Stats) -> str:
    states = Counter(each.state for each in stats.consumers)
    text = f"Consumer processes: {states['running'] or 'none'} running"
    if states["disconnected"]:
        text += f", {states['disconnected']} not connected"
    return text


def _relays(stats: Stats) -> Iterator[str]:
    yield ""
    yield _number_of_relays(stats)
    for relay in stats.relays_alive:
        yield f"  {relay.label}, since {with_zone(relay.started_at)}"[:_WIDTH]
        for alias, reason in relay.open_breakers.items():
            yield from _wrapped(f"{alias} is down: {reason}", 4)


_COLUMNS: Final = "  {:>9} {:>11} {:>9} {:>8} {:>9} {:>12} {:>11}"


def _flow(stats: Stats) -> Iterator[str]:
    if stats.flow:
        yield ""
        yield "Queues and consumers (? is unknown)"
        yield _COLUMNS.format(
            "backlog", "waiting", "retrying", "dead", "attached", "handled/min", "failed/min"
        )
    for row in stats.flow:
        where = f"on the queue {row.queue}" if row.queue else row.transport
        yield from _wrapped(f"{with_kind(row.kind, row.name)} ({where}) {row.paused}", 2)
        yield _COLUMNS.format(*_figures(_as_in_admin(row, stats)))
    if any(row.failed_per_minute for row in stats.flow):
        yield "  failed/min is the recent rate of failed attempts, including retried ones."


def _as_in_admin(row: FlowRow, stats: Stats) -> FlowRow:
    """Include what is still in the outbox, and count a retry whose time has come as backlog."""
    if row.queue or not (own := stats.tallies.get((row.kind, row.name))):
        return row
    whole = with_events_in_outbox(stats, with_all_calls(stats.tallies, own))
    backlog = _sum(whole[state].count for state in ("due", "blocked", "paused"))
    oldest = delivery_row(whole).oldest
    return replace(row, backlog=backlog, oldest=oldest, retrying=whole["retrying"].count)


def _figures(row: FlowRow) -> Iterator[str]:
    waited = row.without_progress if row.is_judged_by_progress else row.oldest
    for value in (
        row.backlog,
        None if waited is None else in_words(waited),
        row.retrying,
        row.dead,
    ):
        # The consumers of a broker's queue share these figures.
        yield "" if row.queue else "?" if value is None else str(value)
    # A stored queue has no rates of its own, because its consumers have them.
    unknown = "" if row.is_stored and row.attached is not None else "?"
    for number in (row.attached, row.handled_per_minute, row.failed_per_minute):
        yield unknown if number is None else f"{number:,.0f}"


def _queues(stats: Stats) -> Iterator[str]:
    if queues := stored_queues(stats):
        yield ""
        yield "Task queues"
    for each in queues:
        due, running = (each.tally(state).count for state in ("due", "running"))
        wait = f", the oldest for {in_words(each.wait)}" if due.number else ""
        yield from _wrapped(f"{each.name}: {running} running, {due} due{wait}", 2)
        if (events := each.tally("due", CONSUMER).count).number:
            yield f"    events among the due: {events}"
        counts = {it: each.tally(it).count for it in ("retrying", "blocked", "postponed", "paused")}
        if held := _listed({STATES[it].label: count for it, count in counts.items()}):
            yield from _wrapped(f"also waiting: {held}", 4)
        yield from _wrapped(f"workers: {', '.join(sorted(each.workers)) or 'none'}", 4)


def _deliveries(stats: Stats) -> Iterator[str]:
    found = [
        (each, used)
        for each in stats.tallies.values()
        if not each.runs_tasks  # Its tasks are listed.
        if (used := [(state, tally) for state, tally in each.items() if tally.count.number])
    ]
    found.sort(key=lambda each: -sum(tally.count.number for _, tally in each[1]))
    if found:
        yield ""
        yield "Deliveries"
    for each, used in found:
        yield from _wrapped(f"{each.kind} {each.name}", 2)
        for state, tally in used:
            age = in_words(tally.oldest or timedelta(0))
            yield f"{tally.count!s:>14}  {STATES[state].label!s:<10}  the oldest for {age}"


def _consumers(stats: Stats) -> Iterator[str]:
    alive = [each for each in stats.consumers if each.is_alive]
    if alive or stats.flow:
        yield ""
        yield _number_of_consumers(stats)
    for each in alive:
        name = f"{each.celery_name} ({each.name})" if each.celery_name else each.name
        yield from _wrapped(f"{name}, {each.state}: {', '.join(map(shown_name, each.consumes))}", 2)
        yield f"    {each.handled:,} handled, {each.failed:,} failed since {with_zone(each.started_at)}"
