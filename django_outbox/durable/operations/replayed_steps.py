"""Find the calls that a forced replay would run twice, because each call starts its later steps again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from django.db.models import Q

from django_outbox.databases.rows import chunks
from django_outbox.deliveries.recovery.stages import WAS_INTERRUPTED, Stage, in_stage
from django_outbox.durable.operations.chords import chord_text
from django_outbox.durable.operations.reading import read_call
from django_outbox.durable.steps import canvas_in, leads_to_chord, steps_in
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.operations.messages.changes import Messages, id_chunks
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.selection import every_message

#: The stages of a step that will run, or that a requeue or a restore can run.
_UNFINISHED: Final = (
    Stage.UNTRIED,
    Stage.TRIED,
    Stage.RUNNING,
    Stage.DEAD,
    Stage.INTERRUPTED,
    Stage.DISCARDED,
    Stage.DISCARDED_INTERRUPTED,
)
#: The most unfinished steps that a warning names.
_NAMED: Final = 10


class Overlap(NamedTuple):
    """How the selected calls of durable tasks depend on each other."""

    covered: list[int]
    """The rows to leave out, because the replay of another row runs the same step."""
    with_steps: int
    """How many of the other calls have later steps."""
    doubtful: int
    """How many of the other calls a selected call has made in a way that it may or may not repeat."""
    held: list[int]
    """The rows to leave out, because they would give an unfinished step a second row."""
    unfinished: list[str]
    """The task and the task id of each such step."""
    with_chord: int
    """How many of the replayed calls are in or before the header of a chord."""

    def warnings(self) -> Iterator[str]:
        """Yield what an operator should know before the replay."""
        if self.with_steps:
            yield (
                f"Calls that also repeat the rest of their chain or their callbacks: {self.with_steps:,}."
                " Those steps are not counted below. Withdrawn steps of a chain do not run."
            )
        if self.with_chord:
            yield chord_text(self.with_chord)
        if self.held:
            yield (
                "Calls that are left out, because a later step is unfinished and could run twice:"
                f" {len(self.held):,}. First let these steps finish, requeue or restore them, or revoke them:"
            )
            yield from (f"  {each}" for each in self.unfinished[:_NAMED])
            if more := self.unfinished[_NAMED:]:
                yield f"  and {len(more):,} more"
        if self.covered:
            yield (
                "Steps that are left out, because the replay of another selected call repeats"
                f" them: {len(self.covered):,}."
            )
        if self.doubtful:
            yield (
                f"Calls that another selected call has made: {self.doubtful:,}. If it makes them"
                " again, they are repeated twice. To avoid that, select one task with --task."
            )


class _Call(NamedTuple):
    pk: int
    task: str
    task_id: str
    made_by: str
    """The message id of the call that has made this one."""
    parent_id: str = ""
    """The task id of that call."""
    steps: frozenset[tuple[str, str]] = frozenset()
    has_chord: bool = False


def risks_of_replay(calls: Messages) -> Iterator[str]:
    """Yield a warning for the revoked calls that a forced replay runs, and one for the interrupted calls."""
    revoked = 0
    interrupted = 0
    for ids in id_chunks(calls):
        own = every_message().filter(id__in=ids).values_list("message_id", flat=True)
        rows = Delivery.objects.using(own.db).filter(message_id__in=list(own))
        revoked += rows.filter(in_stage(Delivery, Stage.REVOKED)).count()
        unfinished = rows.exclude(status=Status.DONE)
        interrupted += unfinished.filter(WAS_INTERRUPTED.where).count()
    if revoked:
        yield f"Revoked calls that run all the same, because you have named them: {revoked:,}."
    if interrupted:
        yield f"Interrupted calls, which may already have had their effect: {interrupted:,}."


def overlap_among(messages: Messages) -> Overlap:
    """Read the selected calls, and return which of them would make a step run twice."""
    calls: dict[str, _Call] = {}
    for ids in id_chunks(messages):
        rows = every_message().filter(id__in=ids, kind=Kind.DURABLE_TASK)
        pks = dict(rows.values_list("message_id", "pk"))
        for part in in_parts(rows):
            calls |= {str(each.id): _read(pks[each.id], each) for each in part}
    makers = _rows_of_steps(calls)
    unfinished = _unfinished(list(makers))
    held = [calls.pop(key).pk for key in {key for step in unfinished for key in makers[step]}]
    started = {step for each in calls.values() for step in each.steps if step[1]}
    covered = set[int]()
    copies = defaultdict[tuple[str, ...], list[int]](list)
    for call in calls.values():
        maker = calls.get(call.made_by)
        # A callback usually gets a new id each time, so only its maker and its task identify it.
        if (call.task, call.task_id) in started or (maker and (call.task, "") in maker.steps):
            covered.add(call.pk)
        elif call.task_id and call.parent_id not in ("", call.task_id):
            copies[call.task, call.task_id, call.parent_id].append(call.pk)
    # Each earlier replay of a chain has added a row for each later step.
    covered.update(pk for same in copies.values() for pk in sorted(same)[:-1])
    rest = [each for each in calls.values() if each.pk not in covered]
    return Overlap(
        sorted(covered),
        sum(bool(it.steps) for it in rest),
        sum(it.made_by in calls for it in rest),
        sorted(held),
        sorted(set(unfinished.values())),
        sum(it.has_chord for it in rest),
    )


def _rows_of_steps(calls: Mapping[str, _Call]) -> dict[str, set[str]]:
    """Map the message id of each stored later step to those of the calls that would start it again."""
    stored = every_message().filter(kind=Kind.DURABLE_TASK).order_by()
    found = defaultdict[str, set[str]](set)
    by_id = defaultdict[str, set[str]](set)
    for key, call in calls.items():
        for _, task_id in call.steps:
            by_id[task_id].add(key)
    without_id = by_id.pop("", set())
    for ids in chunks(list(by_id)):
        # Pending and settled rows are in different indexes.
        for part in (Q(status=Status.PENDING), ~Q(status=Status.PENDING)):
            rows = stored.filter(part, correlation_id__in=ids)
            for step, task_id in rows.values_list("message_id", "correlation_id"):
                found[str(step)] |= by_id[task_id] - {str(step)}
    # Find the steps without an id through the calls that have made them, one generation at a time.
    makers = {step: own for step, keys in found.items() if (own := keys & without_id)}
    for key in without_id:
        makers.setdefault(key, set()).add(key)
    # Their column has no index, so read only the rows behind the first call.
    first = min((calls[key].pk for key in without_id), default=0)
    while makers:
        made: dict[str, set[str]] = {}
        for ids in chunks(list(makers)):
            rows = stored.filter(pk__gt=first, causation_id__in=ids)
            for step, maker, task in rows.values_list(
                "message_id", "causation_id", "payload__task"
            ):
                keys = {key for key in makers[maker] if (task, "") in calls[key].steps}
                if new := keys - found[str(step)]:
                    made[str(step)] = new
                    found[str(step)] |= new
        makers = made
    return {step: keys for step, keys in found.items() if keys}


def _unfinished(message_ids: list[str]) -> dict[str, str]:
    """Return the task and the task id of each of these calls that can still run."""
    found: dict[str, str] = {}
    for ids in chunks(message_ids):
        rows = every_message().filter(message_id__in=ids)
        deliveries = Delivery.objects.using(rows.db).filter(message_id__in=ids)
        # The outbox comes first, so that a call which gets its delivery meanwhile is not missed.
        own = [
            *rows.filter(in_stage(OutboxMessage, *_UNFINISHED)).values_list(
                "message_id", flat=True
            ),
            *deliveries.filter(in_stage(Delivery, *_UNFINISHED)).values_list(
                "message_id", flat=True
            ),
        ]
        named = every_message().filter(message_id__in=own)
        for key, task, task_id in named.values_list(
            "message_id", "payload__task", "correlation_id"
        ):
            found[str(key)] = f"{task} {task_id}"
    return found


def _read(pk: int, message: Message) -> _Call:
    __traceback_hide__ = True
    row = _Call(pk, str(message.payload.get("task")), message.correlation_id, message.causation_id)

    def with_steps(call: Any) -> _Call:
        __traceback_hide__ = True
        body = call.json_body() or {}
        return row._replace(
            parent_id=call.headers.get("parent_id") or "",
            steps=frozenset(steps_in(canvas_in(body))),
            has_chord=leads_to_chord(body),
        )

    return read_call(message, with_steps, row)
