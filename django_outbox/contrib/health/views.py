"""A view that reports the health of the outbox as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.decorators import method_decorator
from django.views import View

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import outside_transactions, temporary_connection
from django_outbox.logs import messages_in_words
from django_outbox.operations.stats import Stats, collect_stats
from django_outbox.operations.troubles import Trouble, troubles


def stats_and_troubles(
    database: str | None,
    max_age: timedelta | None,
    max_dead: int | None,
    require_relay: bool,
) -> tuple[Stats | None, list[tuple[str, str]]]:
    """Return the outbox statistics and a list with the code and description of each problem.

    The statistics are None if the database cannot be read.
    """
    alias = database or outbox_alias()
    try:
        with temporary_connection(alias):
            stats = collect_stats(database=alias)
    except DatabaseError as error:
        kind = type(error.__cause__ or error).__name__
        text = f"The outbox in the database {alias!r} cannot be read ({kind})."
        return None, [("database", text)]
    if max_age is None:
        max_age = outbox_settings().alert_age
    found = troubles(stats, max_age=max_age, max_dead=max_dead)
    if not (require_relay and outbox_settings().routes.are_relayed):
        found -= {Trouble.NO_RELAY, Trouble.RELAY_MISSING}
    return stats, [(code, text) for code, text in _texts(stats, max_age) if code in found]


def _texts(stats: Stats, max_age: timedelta) -> Iterator[tuple[Trouble, str]]:
    """Yield the code and description of each problem that can fail a health check.

    The descriptions never name a message or a host.
    """
    due, limit = (stats.oldest_due or timedelta(0)).total_seconds(), max_age.total_seconds()
    yield (
        Trouble.TOO_OLD,
        f"A message has been due for {due:.0f} s, and the limit is {limit:.0f} s.",
    )
    yield Trouble.NO_RELAY, "No relay is running. Start manage.py outbox_relay."
    text = (
        f"Relays that disappeared without shutting down: {len(stats.relays_missing)}. Other"
        " relays are still running. Start manage.py outbox_relay to replace the missing"
        " ones."
    )
    yield Trouble.RELAY_MISSING, text
    for alias in stats.broker_down:
        yield Trouble.BROKER_DOWN, f"The broker of {alias!r} is not accepting messages."
    text = (
        f"External requests with an unknown outcome: {stats.calls.count}. Check whether they"
        " took effect, and record the answer with manage.py outbox_calls."
    )
    yield Trouble.CALLS_UNRESOLVED, text
    dead = messages_in_words(stats.counts["dead"].number)
    yield Trouble.DEAD, f"Dead: {dead}. Fix the cause, then run outbox_requeue or outbox_discard."


class HealthView(View):
    """Respond with status 200 if the outbox is healthy, and with 503 if it needs attention.

    The body is ``{"status": "ok" or "failing", "troubles": [{"code": …, "text": …}]}``. If
    ``show_stats`` is true, the key ``"stats"`` contains the output of ``outbox_stats --json``,
    which includes the host names of relays and the classes of errors.
    """

    http_method_names = ["get", "head", "options"]

    database: str | None = None
    """The database alias. If it is None, the database that the outbox writes to is used."""
    max_age: timedelta | None = None
    """How long a message may be due. If it is None, ``OUTBOX["ALERT_AGE"]`` is used."""
    max_dead: int | None = None
    """The number of dead messages that is allowed. If it is None, there is no limit."""
    require_relay: bool = True
    """Whether the check fails if no relay is running or a relay has disappeared."""
    show_stats: bool = False
    """Whether the response includes the statistics. The view does not authenticate requests."""

    # With ATOMIC_REQUESTS an unreachable database would raise before the view could answer 503.
    @method_decorator(outside_transactions)
    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        response: HttpResponse = super().dispatch(request, *args, **kwargs)  # type: ignore[assignment]
        response["Cache-Control"] = "no-store"
        return response

    def get(self, request: HttpRequest) -> HttpResponse:
        """Return the current health of the outbox as a JSON response."""
        stats, found = stats_and_troubles(
            self.database, self.max_age, self.max_dead, self.require_relay
        )
        answer: dict[str, Any] = {
            "status": "failing" if found else "ok",
            "troubles": [{"code": code, "text": text} for code, text in found],
        }
        if self.show_stats:
            answer["stats"] = stats and stats.with_dead_letters().as_json()
        return JsonResponse(answer, status=503 if found else 200)
