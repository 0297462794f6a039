"""The dashboard, which shows the outbox statistics above the message list and on its own page.

The dashboard's own page works without JavaScript. With JavaScript, dashboard.js refreshes the panel
every few seconds while the page is visible. Above the message list, the script loads the panel
separately, so that the statistics do not delay the list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.utils import formats
from django.utils.cache import add_never_cache_headers
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.lists import query_string
from django_outbox.operations.changes import REQUEUE
from django_outbox.operations.selection import Selection, every_message
from django_outbox.operations.states import MessageState, blocking_the_oldest, explain
from django_outbox.operations.stats import (
    Count,
    FailureGroup,
    Minute,
    Stats,
    collect_stats,
    published_by_minute,
)
from django_outbox.operations.troubles import Trouble, troubles
from django_outbox.times import in_words, local, shown

# Charts are rendered as SVG without scripts or style attributes. Their colours are in admin.css.

#: The chart's dimensions in SVG user units. The element is scaled to the width of its container.
_WIDTH, _HEIGHT, _GAP = 300, 48, 2


def bars(minutes: Sequence[Minute]) -> SafeString:
    """Return an SVG chart with one bar per minute and a label for screen readers.

    The bar of the current minute is paler, because that minute is not over.
    """
    most = max((minute.published for minute in minutes), default=0)
    step = _WIDTH / max(len(minutes), 1)
    drawn = format_html_join(
        "",
        '<rect class="{}" x="{}" y="{}" width="{}" height="{}"><title>{}</title></rect>',
        (
            (
                "outbox-bar" if index < len(minutes) - 1 else "outbox-bar outbox-bar-now",
                f"{index * step:.2f}",
                f"{_HEIGHT - height:.2f}",
                f"{max(step - _GAP, 1):.2f}",
                f"{height:.2f}",
                _("%(time)s: %(number)s")
                % {
                    "time": f"{local(minute.begins):%H:%M}",
                    "number": formats.number_format(minute.published, force_grouping=True),
                },
            )
            for index, minute in enumerate(minutes)
            for height in [_height(minute.published, most)]
        ),
    )
    name = _("Published in each of the last %(minutes)d minutes, at most %(most)s") % {
        "minutes": len(minutes),
        "most": formats.number_format(most, force_grouping=True),
    }
    return format_html(
        '<svg class="outbox-chart" viewBox="0 0 {} {}" preserveAspectRatio="none" role="img"'
        ' aria-label="{}">{}</svg>',
        _WIDTH,
        _HEIGHT,
        name,
        drawn,
    )


def _height(number: int, most: int) -> float:
    if not number:
        return 1.0  # a minute without messages is drawn as a thin line
    return max(number / most * _HEIGHT, 2.0)


# Advice: a description of each problem for the operator, with a suggested fix.


@dataclass(frozen=True, slots=True)
class Advice:
    """One line of advice, with a link to the messages that it is about."""

    level: str
    """``error`` if action is required, ``warning`` if it should be checked, otherwise ``success``.
    """
    text: str
    path: str = ""
    """The suffix for the list's URL: a query string, or the path of one message's page."""
    link: str = ""
    is_of_calls: bool = False
    """Whether the link points to the list of external calls instead of the list of messages."""


def advice(stats: Stats) -> list[Advice]:
    """Return advice for each problem, errors first, or one success line if there are none."""
    found = troubles(stats)
    lines = [line for each, advise in _ADVICE.items() if each in found for line in advise(stats)]
    lines.sort(key=lambda line: line.level != "error")
    return lines or [
        Advice(
            "success",
            _(
                "Nothing is stuck: no message is late or dead, no call to another system has an"
                " unknown outcome, and the relays are running."
            ),
        )
    ]


def _of_state(state: MessageState, level: str, text: str, link: str) -> Advice:
    return Advice(level, text, query_string(Selection(state=state)), link)


def _relays_missing(stats: Stats) -> Iterator[Advice]:
    for relay in stats.relays_missing:
        text = _(
            "The relay %(name)s has disappeared: it was killed, or its host is down. It was"
            " last seen at %(time)s, and no relay has started since. The messages that it"
            " was publishing will be sent when their leases expire. Start outbox_relay"
            " again on that host."
        )
        yield Advice("warning", text % {"name": relay.name, "time": shown(relay.seen_at)})


def _no_relay(stats: Stats) -> Iterator[Advice]:
    ready, retrying = stats.counts[MessageState.READY], stats.counts[MessageState.RETRYING]
    waiting = Count(ready.number + retrying.number, ready.is_estimate or retrying.is_estimate)
    if not waiting.number:
        text = _(
            "No relay is running. No message is due now, but new messages will not be sent."
            " Start outbox_relay."
        )
        yield Advice("warning", text)
        return
    text = ngettext(
        "No relay is running, and %s message is waiting. Start outbox_relay.",
        "No relay is running, and %s messages are waiting. Start outbox_relay.",
        waiting.number,
    )
    seen = max((relay.seen_at for relay in stats.relays), default=None)
    last = _("A relay was last seen at %(time)s.") % {"time": shown(seen)} if seen else ""
    yield Advice("error", f"{text % waiting} {last}".rstrip())


def _brokers(stats: Stats) -> Iterator[Advice]:
    for alias in stats.broker_down:
        seen = [r for r in stats.relays_alive if alias in r.open_breakers]
        reason = next((r.open_breakers[alias] for r in seen if r.open_breakers[alias]), "")
        since = min((r.open_since[alias] for r in seen if alias in r.open_since), default=None)
        text = _("The broker of the publisher '%(alias)s' has not accepted messages") % {
            "alias": alias
        }
        if since is not None:
            text += " " + _("since %(since)s") % {"since": shown(since)}
        text += f": {reason}. " if reason else ". "
        text += _(
            "You do not need to requeue anything. The messages stay in the outbox, no"
            " attempts are counted, and the relay resumes automatically when the broker is"
            " available."
        )
        yield Advice("error", text)


def _dead(stats: Stats) -> Iterator[Advice]:
    dead = stats.counts[MessageState.DEAD]
    text = ngettext(
        "%s dead message needs attention. Fix the cause, then requeue or discard it.",
        "%s dead messages need attention. Fix the cause, then requeue or discard them.",
        dead.number,
    )
    yield _of_state(MessageState.DEAD, "error", text % dead, _("View these messages"))


def _dead_letters(stats: Stats) -> Iterator[Advice]:
    for queue, number in stats.dead_letters.items():
        if number:
            text = ngettext(
                "A consumer of this service could not process %(number)s message, which is now"
                " in %(queue)s.",
                "Consumers of this service could not process %(number)s messages, which are now"
                " in %(queue)s.",
                number,
            )
            words = text % {"number": formats.number_format(number), "queue": queue}
            path = f"dead-letters/?{urlencode({'queue': queue})}"
            yield Advice("error", words, path, _("View these messages"))


def _calls(stats: Stats, level: str) -> Iterator[Advice]:
    count, oldest = stats.calls.count, stats.calls.oldest or timedelta(0)
    text = ngettext(
        "%(number)s call to another system has had an unknown outcome for %(time)s. It"
        " may have taken effect.",
        "%(number)s calls to other systems have no known outcome, the oldest for %(time)s: they may have"
        " taken effect.",
        count.number,
    )
    text += " " + _(
        "If the call has a look_up function, replay the message and the consumer will"
        " look up the outcome. Otherwise, check the other system and record the outcome"
        " here."
    )
    words = text % {"number": count, "time": in_words(oldest)}
    yield Advice(level, words, "", _("View these calls"), is_of_calls=True)


def _too_old(stats: Stats) -> Iterator[Advice]:
    time = {"time": in_words(stats.oldest_due or timedelta(0))}
    if first := blocking_the_oldest(every_message()):
        text = _("The oldest due message has waited for %(time)s, behind one that failed.") % time
        yield Advice("warning", text, f"{first.pk}/change/", _("View the failed message"))
        return
    text = _("The oldest due message has waited for %(time)s.") % time
    if stats.relays_alive and not stats.broker_down:
        text += " " + _("The relays do not keep up, or none of them publishes its topic.")
    yield _of_state(MessageState.READY, "warning", text, _("View the waiting messages"))


def _retrying(stats: Stats) -> Iterator[Advice]:
    retrying = stats.counts[MessageState.RETRYING]
    text = ngettext(
        "%s message has failed and is being tried again.",
        "%s messages have failed and are being tried again.",
        retrying.number,
    )
    yield _of_state(MessageState.RETRYING, "warning", text % retrying, _("View the errors"))


def _blocked(stats: Stats) -> Iterator[Advice]:
    blocked = stats.counts[MessageState.BLOCKED]
    text = ngettext(
        "%s message waits for an earlier one of its aggregate.",
        "%s messages wait for an earlier one of their aggregate.",
        blocked.number,
    )
    yield _of_state(MessageState.BLOCKED, "warning", text % blocked, _("View the blocked messages"))


#: The problems that the dashboard shows. Problems of the same level appear in this order.
_ADVICE: dict[Trouble, Callable[[Stats], Iterator[Advice]]] = {
    Trouble.NO_RELAY: _no_relay,
    Trouble.RELAY_MISSING: _relays_missing,
    Trouble.BROKER_DOWN: _brokers,
    Trouble.DEAD: _dead,
    Trouble.DEAD_LETTERS: _dead_letters,
    Trouble.CALLS_UNRESOLVED: partial(_calls, level="error"),
    Trouble.CALLS_RECENTLY_UNRESOLVED: partial(_calls, level="warning"),
    Trouble.TOO_OLD: _too_old,
    Trouble.RETRYING: _retrying,
    Trouble.BLOCKED: _blocked,
}

# The views.

#: Seconds between two refreshes of a visible page.
SECONDS = 5
#: The number of failure groups that are shown above the message list.
_BRIEFLY = 5


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render the dashboard as a separate page."""
    context = {"title": _("Outbox dashboard"), "panel_seconds": SECONDS}
    return _respond(admin, request, "dashboard.html", context)


def panel(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render only the dashboard's panel, for dashboard.js.

    The ``brief`` query parameter selects a shorter panel.
    """
    return _respond(admin, request, "panel.html", {"is_brief": "brief" in request.GET})


def _respond(
    admin: MessagesAdmin, request: HttpRequest, template: str, context: dict[str, Any]
) -> HttpResponse:
    """Render a dashboard template, using at most ten queries for statistics, chart and advice."""
    stats = collect_stats().with_dead_letters()
    minutes = published_by_minute(every_message(), stats.taken_at)
    failures = [_failure(stats, group) for group in stats.failures]
    brief = failures[:_BRIEFLY] if context.get("is_brief") else failures
    context |= {
        "stats": stats,
        "relays_alive": len(stats.relays_alive),
        "advice": advice(stats),
        "states": [
            {
                "state": state,
                "count": stats.counts[state],
                "link": query_string(Selection(state=state)),
            }
            for state in MessageState
            if state is not MessageState.OTHER_KIND or stats.counts[state].number
        ],
        "oldest_due": None if stats.oldest_due is None else in_words(stats.oldest_due),
        "latency": stats.latency
        and {"median": in_words(stats.latency.median), "p99": in_words(stats.latency.p99)},
        "minutes": len(minutes),
        "chart": bars(minutes),
        "failures": brief,
        "more_failures": len(failures) - len(brief),
        "can_requeue": admin.may(request, REQUEUE.name),
    }
    response = admin.respond(request, template, context)
    add_never_cache_headers(response)
    return response


def _failure(stats: Stats, group: FailureGroup) -> dict[str, Any]:
    selection = Selection(state=group.state, topics=(group.topic,), error=group.error)
    return {
        "group": group,
        "state": group.state,
        "age": in_words(stats.taken_at - group.oldest),
        "explanation": explain(group.error),
        "link": query_string(selection),
    }
