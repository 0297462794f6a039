"""Merge the diagnoses that have one cause, for the people who read the dashboard or ``outbox_stats``.

Health checks, metrics and JSON keep one diagnosis for each consumer, because alerts are routed by it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from django_outbox.operations.diagnoses.base import Diagnosis, Level

#: What earlier failures have left behind. Nothing gets worse while these wait.
LEFTOVERS: Final = ("dead", "dead_letters")
#: No process does the work. That is the worst problem, even before a message has waited for long.
_NOBODY_WORKS: Final = ("no_relay", "no_consumer")
#: The codes of the problems that explain a symptom. A symptom with a subject needs a cause with the same.
_CAUSES: Final = {
    "too_old": ("no_relay", "broker_down"),
    "consumer_missing": _NOBODY_WORKS,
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

    Diagnoses have the same cause if they give the same advice, or if one is a symptom of the other.
    """
    problems: dict[object, Problem] = {}
    causes = {id(each): _cause_of(each, diagnoses) for each in diagnoses}
    # Causes come before their symptoms, so that they lead their problems.
    for each in sorted(diagnoses, key=lambda each: (causes[id(each)] is not each, _rank(each))):
        cause = causes[id(each)]
        key = cause.advice or id(cause)
        if key in problems:
            problems[key].others.append(each)
        else:
            problems[key] = Problem(each)
    return sorted(problems.values(), key=lambda it: min(map(_rank, (it.first, *it.others))))


def _cause_of(symptom: Diagnosis, diagnoses: Sequence[Diagnosis]) -> Diagnosis:
    codes = _CAUSES.get(symptom.code, ())
    for each in diagnoses if codes else ():
        is_related = each.code in codes and symptom.subject in ("", each.subject)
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
