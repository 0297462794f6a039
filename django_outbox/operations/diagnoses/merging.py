"""Merge the diagnoses that have one cause, for the people who read the dashboard or ``outbox_stats``.

Health checks, metrics and JSON keep one diagnosis for each consumer, because alerts are routed by it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.causes import Cause
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses.base import Diagnosis, Level

#: What earlier failures have left behind. Nothing gets worse while these wait.
LEFTOVERS: Final = ("dead", "dead_letters")
LATE_SCHEDULES: Final = ("schedule_overdue", "schedule_not_started")
#: No process does the work. That is the worst problem, even before a message has waited for long.
_NOBODY_WORKS: Final = ("no_relay", "no_consumer")
#: The codes of the problems that explain a symptom. A symptom with a subject needs a cause with the same.
_CAUSES: Final = {
    "too_old": ("no_relay", "broker_down"),
    **dict.fromkeys(LATE_SCHEDULES, ("no_relay",)),
    "consumer_missing": (*_NOBODY_WORKS, "reader_standing_by"),
    "consumer_behind": (
        *("no_consumer", "missing_key", "service_down"),
        *("worker_killed", "consumer_failing", "handler_hangs"),
    ),
}


@dataclass(slots=True)
class Problem:
    """A diagnosis, and the others that the same action would fix."""

    first: Diagnosis
    others: list[Diagnosis] = field(default_factory=list)

    @property
    def level(self) -> Level:
        """Return the level of the most urgent diagnosis."""
        return min((each.level for each in (self.first, *self.others)), key=list(Level).index)


def by_cause(diagnoses: Sequence[Diagnosis]) -> list[Problem]:
    """Return one problem for each cause, the worst first. ``diagnoses`` come from ``diagnose()``.

    Diagnoses have the same cause if they name the same ``cause`` or give the same advice, or if one
    is a symptom of the other. Advice about a handler is general, so it joins only the diagnoses of
    one handler, or those with one code.
    """
    problems: dict[object, Problem] = {}
    direct = {id(each): _cause_of(each, diagnoses) for each in diagnoses}
    causes = {key: each.cause or each for key, each in direct.items()}
    by_handler: dict[object, Problem] = {}
    # Causes come before their symptoms, so that they lead their problems.
    for each in sorted(diagnoses, key=lambda each: (causes[id(each)] is not each, _rank(each))):
        cause = causes[id(each)]
        handler = (cause.advice or id(cause), cause.task or cause.consumer or cause.subject)
        if handler not in by_handler:
            by_handler[handler] = problems.setdefault(_key(cause), Problem(cause))
        problem = by_handler[handler]
        if each is not problem.first:
            problem.others.append(each)
    return sorted(problems.values(), key=_worst_first)


def across_outboxes(
    own: Sequence[Diagnosis], others: Mapping[str, Sequence[Diagnosis]]
) -> list[Problem]:
    """Return the problems of one outbox, with the errors and warnings of the others by their alias."""
    problems = {_key(each.first): each for each in by_cause(own)}
    for alias, diagnoses in others.items():
        for each in (it for it in by_cause(diagnoses) if it.level is not Level.INFO):
            words = {"alias": alias, "problem": each.first.summary}
            summary = _("In %(alias)s: %(problem)s") % words
            named = replace(each.first, summary=summary, level=each.level, database=alias)
            same = problems.get(_key(each.first))
            if same and same.level is not Level.INFO:
                same.others.append(named)
            else:
                notes = [same.first, *same.others] if same else []
                problems[_key(each.first)] = Problem(named, notes)
    return sorted(problems.values(), key=_worst_first)


def verdict(problems: Sequence[Problem]) -> tuple[Level | None, str]:
    """Return the most urgent level, and a text that names the first problem and counts the others."""
    if not problems:
        return None, _("Nothing is stuck.")
    text = problems[0].first.summary
    if more := sum(each.level is not Level.INFO for each in problems[1:]):
        others = ngettext("There is %d more problem.", "There are %d more problems.", more)
        text += " " + others % more
    return min((each.level for each in problems), key=list(Level).index), text


def _key(cause: Diagnosis) -> object:
    if (cause.code, cause.subject) == ("no_consumer", ""):
        return cause.summary  # The advice names queues, which differ between outboxes.
    is_of_handler = cause.consumer or cause.code == "dead_letters"
    of_keys = map(advice_for, (Cause.MISSING_KEY, Cause.KEYS_UNREACHABLE))
    if is_of_handler and cause.advice and not any(each in cause.advice for each in of_keys):
        return cause.code, cause.advice
    return cause.advice or id(cause)


def _worst_first(problem: Problem) -> tuple[int, bool]:
    rank = min(map(_rank, (problem.first, *problem.others)))
    return rank, not any(each.cause for each in problem.others)


def _cause_of(symptom: Diagnosis, diagnoses: Sequence[Diagnosis]) -> Diagnosis:
    if symptom.code == "dead_letters":
        return next((it for it in diagnoses if it.dead_letter_queue == symptom.subject), symptom)
    codes = _CAUSES.get(symptom.code, ())
    for each in diagnoses if codes else ():
        is_related = each.code in codes and (
            symptom.subject in ("", each.subject) or symptom.code in LATE_SCHEDULES
        )
        if symptom.task:  # Its queue has workers, and other tasks may be in other queues.
            is_related &= each.task == symptom.task and each.code != "no_consumer"
        if is_related and each.level is not Level.INFO:
            return each
    return symptom


def _rank(diagnosis: Diagnosis) -> int:
    if diagnosis.level is Level.INFO:
        return 4
    if diagnosis.code in _NOBODY_WORKS:
        return 0
    if diagnosis.level is Level.ERROR:
        return 2 if diagnosis.code in LEFTOVERS else 1
    return 1 if diagnosis.code in ("consumer_missing", "relay_missing") else 3
