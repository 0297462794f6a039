"""Find the calls that a forced replay would run twice, because each call starts its later steps again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.operations.messages.changes import Messages, id_chunks
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.selection import every_message
from django_outbox.startup.lazy import on_use


class Overlap(NamedTuple):
    """How the selected calls of durable tasks depend on each other."""

    covered: list[int]
    """The rows to leave out, because the replay of another row runs the same step."""
    with_steps: int
    """How many of the other calls have later steps."""
    doubtful: int
    """How many of the other calls a selected call has made in a way that it may or may not repeat."""

    def warnings(self) -> Iterator[str]:
        """Yield what an operator should know before the replay."""
        if self.with_steps:
            yield (
                f"Calls that also repeat the rest of their chain or their callbacks: {self.with_steps:,}."
                " Those steps are not counted below. Withdrawn steps of a chain do not run."
                " A step that is dead runs too, so discard its dead letter instead of requeueing it."
            )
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
    parent_id: str
    """The task id of that call."""
    steps: frozenset[tuple[str, str]]


def overlap_among(messages: Messages) -> Overlap:
    """Read the selected calls, and return which of them the others will run again."""
    calls: dict[str, _Call] = {}
    for ids in id_chunks(messages):
        rows = every_message().filter(id__in=ids, kind=Kind.DURABLE_TASK)
        pks = dict(rows.values_list("message_id", "pk"))
        for part in in_parts(rows):
            calls |= {str(each.id): _read(pks[each.id], each) for each in part}
    started = {step for each in calls.values() for step in each.steps if step[1]}
    covered, copies = set[int](), defaultdict[tuple[str, ...], list[int]](list)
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
        sorted(covered), sum(bool(it.steps) for it in rest), sum(it.made_by in calls for it in rest)
    )


def _read(pk: int, message: Message) -> _Call:
    __traceback_hide__ = True
    parent_id, steps = "", frozenset[tuple[str, str]]()
    # A worker reports a call that cannot be read.
    with suppress(EncryptionError, ImportError, LookupError, TypeError, ValueError):
        call = on_use("brokers.celery.calls.storing.stored_call")(message)
        parent_id = call.headers.get("parent_id") or ""
        if body := call.json_body():
            canvas = on_use("brokers.celery.durable.steps.canvas_in")(body)
            steps = frozenset(on_use("brokers.celery.durable.steps.steps_in")(canvas))
    task = str(message.payload.get("task"))
    return _Call(pk, task, message.correlation_id, message.causation_id, parent_id, steps)
