"""Prepare the detected problems for the dashboard and for a consumer's page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.admin.steps import Step
from django_outbox.operations.diagnoses import Button, Diagnosis
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.tallies import TASK

#: How many problems with the same code and level are shown. One outage can affect every consumer.
ALIKE: Final = 3


@dataclass(frozen=True, slots=True)
class Problem:
    """A diagnosis with the links that this user can follow."""

    diagnosis: Diagnosis
    links: list[tuple[str, str]]
    """The label and the URL of each link."""
    more: int = 0
    """The number of further problems of this kind, which are not shown."""


def problems(
    admin: MessagesAdmin, links: Links, diagnoses: Sequence[Diagnosis], steps: Sequence[Step] = ()
) -> list[Problem]:
    """Return the problems in the order of ``diagnoses``.

    Of those that the pages of ``steps`` also show, only the first few of each kind are returned.
    """
    elsewhere = {id(each) for step in steps for each in step.problems}
    total = Counter((each.code, each.level) for each in diagnoses if id(each) in elsewhere)
    found, seen = [], Counter[object]()
    for each in diagnoses:
        kind, more = (each.code, each.level), 0
        if id(each) in elsewhere:
            seen[kind] += 1
            if seen[kind] > ALIKE:
                continue
            more = total[kind] - ALIKE if seen[kind] == ALIKE else 0
        found.append(Problem(each, _links(admin, links, each), more))
    return found


def _links(admin: MessagesAdmin, links: Links, problem: Diagnosis) -> list[tuple[str, str]]:
    found = []
    if (
        (button := problem.button)
        and button.view == "try_now"
        and admin.may(links.request, "requeue")
    ):
        found.append((button.label, links.page(button.view, *button.args)))
    if problem.message:
        found.append((_("View the message"), links.message(problem.message)))
    if problem.task or problem.consumer:
        kind, name = (TASK, problem.task) if problem.task else (CONSUMER, problem.consumer)
        label = _("View the task") if problem.task else _("View the consumer")
        label = _("View the messages") if problem.state and not problem.message else label
        found.append((label, links.consumer(kind, name, problem.state)))
    elif problem.button and (url := links.button(problem.button)):
        may_act = any(admin.may(links.request, each) for each in ("requeue", "discard"))
        is_offer = _offers_action(problem.button)
        found.append(
            (_("View the messages") if is_offer and not may_act else problem.button.label, url)
        )
    return found


def _offers_action(button: Button) -> bool:
    """Return whether the button leads to dead messages, and so is labelled with an action."""
    is_dead = button.selection is not None and button.selection.state is MessageState.DEAD
    return is_dead or button.view == "dead_letters"
