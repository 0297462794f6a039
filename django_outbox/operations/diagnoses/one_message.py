"""Find the outages for which one message waits. Its own rows do not record those of a publisher."""

from __future__ import annotations

from django_outbox.models import OutboxMessage
from django_outbox.operations.diagnoses.base import Diagnosis
from django_outbox.operations.diagnoses.publishing import outage_of_publisher
from django_outbox.operations.messages.states import MessageState, is_postponed, state_of
from django_outbox.operations.messages.story import Story
from django_outbox.operations.monitoring.stats import relays_seen


def outages_of(row: OutboxMessage, story: Story, alias: str) -> list[Diagnosis]:
    """Return the problem ``broker_down`` of each publisher that has yet to send the message.

    A message that waits for its own delay, a pause or an earlier message has none.
    """
    if state_of(row) is MessageState.SCHEDULED and not is_postponed(row):
        return []
    waiting = [each.name for each in story.receivers if each.kind == "publisher" and each.due_at]
    relays = relays_seen(alias) if waiting else ()
    return [outage for name in waiting if (outage := outage_of_publisher(name, relays))]
