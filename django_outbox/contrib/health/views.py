"""The JSON view: ``path("health/outbox/", HealthView.as_view())``."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.decorators import method_decorator
from django.views import View

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import outside_transactions, temporary_connection
from django_outbox.operations.stats import (
    HealthLimits,
    Stats,
    Trouble,
    collect_stats,
    database_trouble,
    troubles,
)


def state_and_troubles(
    database: str | None,
    max_age: timedelta | None,
    max_dead: int | None,
    require_relay: bool,
) -> tuple[Stats | None, list[Trouble]]:
    """The state, and what is wrong with it; None where the database does not answer."""
    alias = database or outbox_alias()
    if max_age is None:
        max_age = outbox_settings().alert_age
    limits = HealthLimits(max_age, max_dead, require_relay)
    try:
        with temporary_connection(alias):
            stats = collect_stats(database=alias)
    except DatabaseError as error:
        return None, [database_trouble(alias, error)]
    return stats, troubles(stats, limits)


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
        stats, found = state_and_troubles(
            self.database, self.max_age, self.max_dead, self.require_relay
        )
        answer: dict[str, Any] = {
            "status": "failing" if found else "ok",
            "troubles": [{"code": each.code, "text": each.text} for each in found],
        }
        if self.show_stats:
            answer["stats"] = stats and stats.with_dead_letters().as_json()
        return JsonResponse(answer, status=503 if found else 200)
