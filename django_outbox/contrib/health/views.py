"""A view that reports the health of the outbox as JSON."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.decorators import method_decorator
from django.utils.log import log_response
from django.views import View

from django_outbox.conf import outbox_settings
from django_outbox.databases import main_alias, outbox_alias
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.outboxes import listed_aliases, serving_if_listed
from django_outbox.foundation.orm.transactions import outside_transactions
from django_outbox.operations.diagnoses import Diagnosis, Level, diagnose
from django_outbox.operations.diagnoses.absence import Absence
from django_outbox.operations.monitoring.outboxes import unreadable
from django_outbox.operations.monitoring.stats import Stats, collect_stats
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.runtime.visiting import read_each

#: The codes of the problems with publishing, in the order in which the response lists them.
_PUBLISHING: Final = (
    *("too_old", "no_relay", "relay_missing", "broker_down", "calls_unresolved", "dead"),
)
#: The warnings which mean that work has stopped or was lost. They fail the check, as all errors do.
_STOPPING: Final = (
    *("no_consumer", "unknown_to_workers", "events_unhandled", "schedule_not_started"),
    *("queue_missing", "calls_missing"),
)
#: Warnings that are a normal part of retrying, delay no message or may be intended. They never fail the check.
_HARMLESS: Final = (
    "retrying",
    "blocked",
    "schedule_skipping",
    "schedule_missed",
    "not_pruned",
    "vacuum_blocked",
)


def stats_and_problems(
    database: str | None,
    max_age: timedelta | None,
    max_dead: int | None,
    require_relay: bool,
    whole_flow: bool | None,
    *,
    with_all_stats: bool = False,
) -> tuple[Stats | None, list[Diagnosis]]:
    """Return the outbox's statistics, and the problems that make the health check fail.

    The positional arguments mean the same as the attributes of ``HealthView``. With
    ``with_all_stats``, the statistics cover consumers and their queues in any case.
    If the database cannot be read, the statistics are None and that is the only problem. With
    several outboxes, the problems are those of all, and the statistics are those of the main one.
    """
    collect = collect_status if whole_flow is not False or with_all_stats else collect_stats
    failing = partial(_failing, max_age, max_dead, require_relay, whole_flow)
    if database is None and listed_aliases():
        found = read_each(listed_aliases(), lambda it: collect(database=it))
        problems = []
        for name, result in found.items():
            if isinstance(result, Exception):
                problems.append(unreadable(name, result))
            else:
                problems += [
                    replace(it, summary=f"In {name}: {it.summary}") for it in failing(result)
                ]
        main = found[main_alias()]
        return main if isinstance(main, Stats) else None, problems
    alias = database or outbox_alias()
    try:
        with temporary_connection(alias), serving_if_listed(alias):
            stats = collect(database=alias)
    except DatabaseError as error:
        return None, [unreadable(alias, error)]
    return stats, failing(stats)


def _failing(
    max_age: timedelta | None,
    max_dead: int | None,
    require_relay: bool,
    whole_flow: bool | None,
    stats: Stats,
) -> list[Diagnosis]:
    ignored = set(_HARMLESS)
    if not (require_relay and outbox_settings().routes.are_relayed):
        ignored |= {"no_relay", "relay_missing"}
    # The information that no relay is running fails the check, except during a restart.
    last = next(iter(stats.relays), None)
    is_restart = Absence(None, last, stats.taken_at).stopped_for <= outbox_settings().alert_lag
    found = [
        each
        for each in diagnose(stats, max_age=max_age, max_dead=max_dead)
        if each.code not in ignored
        and (each.level is not Level.INFO or (each.code == "no_relay" and not is_restart))
        and (each.code, each.level) != ("calls_unresolved", Level.WARNING)
    ]
    publishing = [each for code in _PUBLISHING for each in found if each.code == code]
    others = [each for each in found if each.code not in _PUBLISHING]
    if whole_flow is None:
        return publishing + list(filter(_stops_work, others))
    return publishing + others if whole_flow else publishing


def _stops_work(problem: Diagnosis) -> bool:
    return problem.level is Level.ERROR or (problem.code in _STOPPING and not problem.is_recent)


def codes_of(problems: list[Diagnosis]) -> list[str]:
    """Return each code of the problems once, for a response that anyone may read."""
    return list(dict.fromkeys(each.code for each in problems))


def public_text(diagnosis: Diagnosis) -> str:
    """Return a problem's summary and advice, which can name queues, consumers and topics.

    The details are left out, because they can name messages, hosts and errors.
    """
    return f"{diagnosis.summary} {diagnosis.advice}".rstrip()


class HealthView(View):
    """Respond with status 200 if the outbox is healthy, and with 503 if it needs attention.

    The body is ``{"status": "ok" or "failing", "troubles": [{"code": …}]}``. With ``whole_flow`` or
    ``show_stats``, each problem also has a ``"text"``. If ``show_stats`` is true, the key ``"stats"``
    contains the output of ``outbox_stats --json``, which includes the host names of relays and the
    classes of errors.
    """

    http_method_names = ["get", "head", "options"]

    database: str | None = None
    """The database alias. If it is None, the check covers the outbox, or all of ``OUTBOX["DATABASES"]``."""
    max_age: timedelta | None = None
    """How long a due message may wait before the check fails. The default is
    ``OUTBOX["ALERT_AGE"]``.
    """
    max_dead: int | None = 0
    """The number of dead letters that the outbox, and each consumer or queue, may have.

    If it is None, there is no limit.
    """
    require_relay: bool = True
    """Whether the check fails if no relay is running or a relay has disappeared.

    After a clean shutdown, the next relay has ``OUTBOX["ALERT_LAG"]`` to start.
    """
    whole_flow: bool | None = None
    """Which problems fail the check. By default, those that stop or lose work do.

    With True, nearly all warnings do too. With False, only problems with publishing and unresolved
    external requests do. Both add a description to each problem's code.
    """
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
        stats, found = stats_and_problems(
            self.database,
            self.max_age,
            self.max_dead,
            self.require_relay,
            self.whole_flow,
            with_all_stats=self.show_stats,
        )
        if self.whole_flow is None and not self.show_stats:
            troubles = [{"code": code} for code in codes_of(found)]
        else:
            troubles = [{"code": each.code, "text": public_text(each)} for each in found]
        answer: dict[str, Any] = {"status": "failing" if found else "ok", "troubles": troubles}
        if self.show_stats:
            answer["stats"] = stats and stats.as_json()
        response = JsonResponse(answer, status=503 if found else 200)
        if found:
            # Otherwise Django logs each 503 as an error, which sends a mail to ADMINS.
            text = "%s: %s", response.reason_phrase, request.path
            log_response(*text, response=response, request=request, level="warning")
        return response
