"""Add the calls that have no delivery yet to the tallies of their tasks.

A call stays in the outbox during its countdown or a pause, and until a relay or a worker has taken it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from django.db import connections
from django.db.models import Case, Count, Min, Q, TextField, Value, When
from django.db.models.fields.json import KT

from django_outbox.databases.clock import as_moment
from django_outbox.databases.parking import IS_DUE
from django_outbox.messages.routing import DJANGO_TASKS, TASK_CONSUMERS, Kind, TopicSelection
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.states import WAITS_FOR_OUTAGE, MessageState
from django_outbox.operations.messages.task_names import is_call, runner_of, task_of
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import TASK, Cohort, Tallies
from django_outbox.operations.monitoring.waits import due_in_outbox


def with_calls_in_outbox(stats: Stats, alias: str, *among: Q) -> Stats:
    """Return the statistics with these calls counted under their tasks, in at most one query.

    The consumers that run the tasks are unchanged, so that they and the outbox still add up.
    ``among`` are conditions that limit which messages are read.
    """
    tallies = dict(stats.tallies)
    runners = {it: tallies[CONSUMER, it] for it in TASK_CONSUMERS if (CONSUMER, it) in tallies}
    if not runners:
        return stats
    paused = TopicSelection.only(topic for each in stats.pauses for topic in each.topics)
    for topic, cohort in _cohorts(alias, Q(is_call(*runners), *among), paused, stats.taken_at):
        if name := task_of(topic):
            runner = runners[runner_of(topic)]
            empty = Tallies(TASK, name, is_paused=runner.is_paused, run_by=runner.name)
            known = tallies.get((TASK, name), empty)
            tallies[TASK, name] = replace(known, cohorts=(*known.cohorts, cohort))
    return replace(stats, tallies=dict(sorted(tallies.items())))


def _cohorts(
    alias: str, calls: Q, paused: TopicSelection, now: datetime
) -> Iterator[tuple[str, Cohort]]:
    pending = OutboxMessage.objects.using(alias).pending()
    rows = pending.filter(calls, Q(attempts=0) | Q(is_paused=True)).annotate(
        state=Case(
            When(IS_DUE, then=Value(MessageState.READY.value)),
            When(is_paused=True, then=Value(MessageState.PAUSED.value)),
            When(WAITS_FOR_OUTAGE, then=Value(MessageState.RETRYING.value)),
            default=Value(MessageState.SCHEDULED.value),
        ),
        queue=Case(
            When(kind=Kind.DURABLE_TASK, then=KT("payload__queue_name")), output_field=TextField()
        ),
    )
    since = Min(Case(When(IS_DUE, then=due_in_outbox()), default="created_at"))
    groups = rows.values_list("topic", "queue", "state").annotate(number=Count("id"), since=since)
    for topic, queue, state, number, oldest in groups:
        in_topic = topic.removeprefix(f"{DJANGO_TASKS}.").removesuffix(f".{task_of(topic)}")
        is_held = state == MessageState.READY and topic in paused
        cohort = Cohort(
            state=MessageState.PAUSED if is_held else MessageState(state),
            attempts=0,
            task_queue=str(queue or in_topic),
            is_in_outbox=True,
            number=number,
            age=max(now - as_moment(oldest, connections[alias]), timedelta(0)),
            since_first_attempt=timedelta(0),
            since_last_attempt=timedelta(0),
        )
        yield topic, cohort
