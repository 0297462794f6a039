"""Prepare the detected problems for the dashboard and for a consumer's page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.operations.diagnoses import Button, Diagnosis, Level
from django_outbox.operations.diagnoses.merging import Problem, by_cause
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.tallies import TASK

#: How many further diagnoses of one problem are shown. One outage can affect every consumer.
ALIKE: Final = 3


@dataclass(frozen=True, slots=True)
class ShownProblem:
    """A problem with the links that this user can follow."""

    diagnosis: Diagnosis
    level: Level
    links: list[tuple[str, str]]
    """The label and the URL of each link."""
    others: list[tuple[Diagnosis, str]]
    """The first of the other diagnoses with the same cause, each with a URL or an empty string."""
    more: int
    """The number of further diagnoses with the same cause, which are not shown."""
    more_url: str


def problems(
    admin: MessagesAdmin, links: Links, diagnoses: Sequence[Diagnosis]
) -> list[ShownProblem]:
    """Return one problem for each cause, the worst first."""
    return [_shown(admin, links, each) for each in by_cause(diagnoses)]


def _shown(admin: MessagesAdmin, links: Links, problem: Problem) -> ShownProblem:
    own, rest = _links(admin, links, problem.first), problem.others[ALIKE:]
    table = links.page("dead_letters")
    if problem.others and problem.first.code == "dead_letters":
        own = [(_("View all dead letters"), table)]
    others = [
        (each, next((url for _label, url in reversed(_links(admin, links, each))), ""))
        for each in problem.others[:ALIKE]
    ]
    are_dead = all(each.code == "dead_letters" for each in rest)
    more_url = table if are_dead else links.page("consumers", state="problems")
    return ShownProblem(problem.first, problem.level, own, others, len(rest), more_url)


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
    is_about_queue = button and button.view == "consumers" and len(problem.affected_tasks) > 1
    if (problem.task or problem.consumer) and not is_about_queue:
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
