"""The JSON view: ``path("health/outbox/", HealthView.as_view())``."""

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
    """The statistics, None where the database does not answer; and the code and text of each trouble."""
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
    """The troubles that fail a probe, each with its text. No text names a message or a host."""
    due, limit = (stats.oldest_due or timedelta(0)).total_seconds(), max_age.total_seconds()
    yield Trouble.TOO_OLD, f"A message has been due for {due:.0f} s; {limit:.0f} s are well."
    yield Trouble.NO_RELAY, "No relay is at work. Start manage.py outbox_relay."
    text = (
        f"Relays that vanished without a word: {len(stats.relays_missing)}. Others are at work; none"
        " was started in their place."
    )
    yield Trouble.RELAY_MISSING, text
    for alias in stats.broker_down:
        yield Trouble.BROKER_DOWN, f"The broker of {alias!r} takes no messages."
    text = (
        f"Calls to other systems without a known outcome: {stats.calls.count}. Find out whether they"
        " took effect, and say so by outbox_calls."
    )
    yield Trouble.CALLS_UNRESOLVED, text
    dead = messages_in_words(stats.counts["dead"].number)
    yield Trouble.DEAD, f"Dead: {dead}. Requeue or discard what is dead."


class HealthView(View):
    """200 where the outbox is well, 503 where somebody should look at it.

    ``{"status": "ok" or "failing", "troubles": [{"code": …, "text": …}]}``, and with ``show_stats`` what
    ``outbox_stats --json`` prints under ``"stats"``: counts, relays by host name, error classes.
    """

    http_method_names = ["get", "head", "options"]

    database: str | None = None
    """The alias; None: the one that is written to."""
    max_age: timedelta | None = None
    """How long a message may be due; None: ``OUTBOX["ALERT_AGE"]``."""
    max_dead: int | None = None
    """How many messages may be dead; None: any number."""
    require_relay: bool = True
    """Whether a relay has to be alive."""
    show_stats: bool = False
    """Whether the answer includes the statistics. The view does no authentication."""

    # With ATOMIC_REQUESTS an unreachable database would raise before the view could answer 503.
    @method_decorator(outside_transactions)
    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        response: HttpResponse = super().dispatch(request, *args, **kwargs)  # type: ignore[assignment]
        response["Cache-Control"] = "no-store"
        return response

    def get(self, request: HttpRequest) -> HttpResponse:
        """The state now, as JSON."""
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
