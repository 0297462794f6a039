"""Prepare the detected problems for the dashboard and for a consumer's page."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final
from zlib import crc32

from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.admin.missing_events import may_dismiss
from django_outbox.admin.outboxes import in_outbox
from django_outbox.admin.steps import Figure
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.operations.diagnoses import Button, Diagnosis, Level
from django_outbox.operations.diagnoses.merging import Problem
from django_outbox.operations.diagnoses.workers import affected_by
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.tallies import TASK

#: How many further diagnoses of one problem are shown. One outage can affect every consumer.
ALIKE: Final = 10


@dataclass(frozen=True, slots=True)
class ShownProblem:
    """A problem with the links that this user can follow."""

    key: str
    """It stays the same while the figures change, so that a refresh leaves the problem unfolded."""
    diagnosis: Diagnosis
    level: Level
    links: list[tuple[str, str]]
    """The label and the URL of each link. The first is the problem's button."""
    affected: list[tuple[str, str, str]]
    """The code, the name and the URL of the queues and consumers that only suffer from the cause."""
    others: list[tuple[str, str, str]]
    """The code, the summary and the URL of other diagnoses with the same cause. A URL may be empty."""
    alike: int
    """The number of other diagnoses with the same code and advice."""
    more: int
    """The number of further diagnoses with the same cause, which are not shown."""
    more_url: str


def problems(
    admin: MessagesAdmin, links: Links, found: Sequence[Problem], figures: Iterable[Figure]
) -> list[ShownProblem]:
    """Return the problems with their links.

    A button for all messages in one state leads to the same place as that state among the page's ``figures``.
    """
    urls = {links.page("consumers", state=each.state): each.url for each in figures}
    return [
        replace(shown, links=[(label, urls.get(url, url)) for label, url in shown.links])
        for shown in (_shown(admin, links, each) for each in found)
    ]


def _shown(admin: MessagesAdmin, links: Links, problem: Problem) -> ShownProblem:
    first, table = problem.first, links.page("dead_letters")
    own = _links(admin, links, first)
    if problem.others and first.code == "dead_letters" and not first.database:
        own = [(_("View all dead letters"), table)]
    named = {affected_by(it) if it.cause is first else it.summary: it for it in problem.others}
    affected: list[tuple[str, str, str]] = []
    others: list[tuple[str, str, str]] = []
    for text, each in list(named.items())[:ALIKE]:
        url = next((url for _label, url in _links(admin, links, each)), "")
        (affected if each.cause is first else others).append((each.code, text, url))
    rest = list(named.values())[ALIKE:]
    are_dead = all(each.code == "dead_letters" for each in rest)
    more_url = table if are_dead else links.page("consumers", state="problems")
    alike = [each for each in problem.others if each.code == first.code and not each.cause]
    about = min((it.database, it.subject, it.queues or (it.task,)) for it in (first, *alike))
    key = f"{first.code}-{crc32(ascii(about).encode()):x}"
    return ShownProblem(
        key, first, problem.level, own, affected, others, len(alike), len(rest), more_url
    )


def _links(admin: MessagesAdmin, links: Links, problem: Diagnosis) -> list[tuple[str, str]]:
    if problem.database:
        url = in_outbox(admin.admin_site, links.page("dashboard"), problem.database)
        return [(_("Open its dashboard"), url)]
    found = []
    if (
        (button := problem.button)
        and button.view == "try_now"
        and admin.may(links.request, "requeue")
    ):
        found.append((button.label, links.page(button.view, *button.args)))
    is_about_queue = button and button.view == "consumers" and len(problem.affected_tasks) > 1
    if (problem.task or problem.consumer) and not is_about_queue:
        kind, name = (TASK, problem.task) if problem.task else (CONSUMER, problem.consumer)
        label = _("View the calls") if name in TASK_CONSUMERS else _("View the consumer")
        label = _("View the task") if problem.task else label
        label = _("View the messages") if problem.state and not problem.message else label
        found.append((label, links.consumer(kind, name, problem.state)))
    elif problem.button and (url := links.button(problem.button)):
        if problem.code == "events_missing" and not may_dismiss(admin, links.request):
            return []
        may_act = any(admin.may(links.request, each) for each in ("requeue", "discard"))
        is_offer = _offers_action(problem.button)
        found.append(
            (_("View the messages") if is_offer and not may_act else problem.button.label, url)
        )
    if problem.message:
        found.append((_("View the message"), links.message(problem.message)))
    return found


def _offers_action(button: Button) -> bool:
    """Return whether the button leads to dead messages, and so is labelled with an action."""
    is_dead = button.selection is not None and button.selection.state is MessageState.DEAD
    return is_dead or button.view == "dead_letters"
