"""Find out why a pause may have no effect, and list the pauses of other apps."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.event_types.registry import all_event_types
from django_outbox.messages.routing import form_problem, matches
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Pause, PauseKind
from django_outbox.operations.diagnoses import Diagnosis, diagnose
from django_outbox.operations.messages.task_names import declared_durable_tasks, task_of
from django_outbox.operations.monitoring.extensions import extensions
from django_outbox.operations.monitoring.flow import consumer_processes
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses.targets import still_arriving

#: How many messages are read to find out which topics are in use.
RECENT: Final = 10_000


def pause_warnings(stored: Pause) -> list[str]:
    """Return the reasons why the pause ``stored``, which was just saved, may have no effect.

    For a pause of topics, a warning says that no known topic matches it, or names the relays whose
    release is too old to obey it. For any other pause, there is one warning for each paused queue
    that is still being consumed. Another one names the queues through which events for the target
    keep arriving.
    """
    return [*_unmatched(stored), *_ignored(stored), *_received(stored)]


def recent_topics(messages: OutboxMessageQuerySet) -> set[str]:
    """Return the topics of the latest ``RECENT`` of these messages."""
    return set(messages.order_by("-id").values_list("topic", flat=True)[:RECENT])


def _unmatched(stored: Pause) -> list[str]:
    if stored.kind != PauseKind.TOPIC:
        return []
    messages = OutboxMessage.objects.using(stored._state.db)
    known = {each.topic for each in all_event_types()} | recent_topics(messages)
    known |= set(
        messages.pending()
        .order_by("is_paused", "available_at")
        .values_list("topic", flat=True)[:RECENT]
    )
    # A pattern with wildcards would also match a misspelt topic.
    patterns = {pattern for each in all_consumers() for pattern in each.patterns}
    known |= {each for each in patterns if form_problem(each) is None}
    if stored.name in patterns or any(matches(stored.name, topic) for topic in known):
        return []
    # Pausing a task by its name pauses its topics as a Django task and as a durable task.
    if (task := task_of(stored.name)) and task in {*map(task_of, known), *declared_durable_tasks()}:
        return []
    text = _(
        "No event type, consumer or recent message has a topic that matches '%s'. The pause is in"
        " force, but check its spelling."
    )
    if similar := get_close_matches(stored.name, known, n=1):
        return [f"{text % stored.name} " + _("Did you mean '%s'?") % similar[0]]
    return [text % stored.name]


def _ignored(stored: Pause) -> list[str]:
    if stored.topics:
        return []
    found = diagnose(collect_status(database=stored._state.db))
    ignored = [each for each in found if each.code == "pause_ignored" and each.subject]
    return [f"{each.summary} {each.advice}" for each in ignored]


def _received(stored: Pause) -> list[str]:
    processes = consumer_processes(stored._state.db or outbox_alias())
    warning = still_arriving(stored.kind, stored.name, processes)
    return [warning] if warning else []


def other_pauses() -> list[Diagnosis]:
    """Return a description of each thing that other apps have paused, such as a webhook endpoint."""
    alias = outbox_alias()
    return [found for each in extensions() for found in each.pauses(alias)]
