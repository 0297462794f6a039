"""Answer the core's questions about durable tasks, and about the calls that ``OutboxCelery`` stores."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

from django.db.models import Q, QuerySet

from django_outbox.databases import database_for, outbox_alias
from django_outbox.durable.operations.chords import chord_warnings
from django_outbox.durable.operations.reading import read_call
from django_outbox.durable.operations.replayed_steps import overlap_among, risks_of_replay
from django_outbox.messages import Message
from django_outbox.messages.routing import fitting_topic
from django_outbox.messages.task_kinds import TaskKind
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.messages.changes import Messages


class CeleryCalls(TaskKind):
    """The kind of Celery's stored calls. A method imports Celery only if it needs it."""

    def declared_names(self) -> set[str]:
        """Return the names of the loaded durable tasks, except for Celery's own."""
        from django_outbox.brokers.celery.project import project_app
        from django_outbox.durable.matching import durable_tasks

        names = durable_tasks(project_app())
        return {fitting_topic(name) for name in names if not name.startswith("celery.")}

    def store_names(self, using: str) -> None:
        from django_outbox.durable.matching import store_names

        store_names(using)

    def is_atomic(self, message: Message) -> bool:
        from django_outbox.durable.consumer import task_named_in

        return getattr(task_named_in(message), "atomic", None) is True

    def arguments_of(self, message: Message) -> Any:
        __traceback_hide__ = True
        from django_outbox.durable.calls.storing import stored_call

        return stored_call(message).arguments()

    def expiry_of(self, message: Message) -> datetime | None:
        __traceback_hide__ = True
        return read_call(message, lambda call: call.expires, None)

    def requeue_warnings(self, rows: QuerySet[Delivery], max_chunks: int | None) -> Iterable[str]:
        return chord_warnings(rows, max_chunks=max_chunks)

    def prepare_replay(self, rows: QuerySet[OutboxMessage]) -> None:
        from django_outbox.durable.calls.storing import remove_expiry

        remove_expiry(rows)

    def narrow_forced_replay(
        self, search: Callable[[Q], Messages], selected: Q
    ) -> tuple[Q, list[str]]:
        """Leave out the calls that would make a later step of a chain or a callback run twice."""
        overlap = overlap_among(search(selected))
        left_out = overlap.covered + overlap.held
        if left_out:
            selected &= ~Q(database_for(outbox_alias()).has_pk_in(left_out))
        return selected, [*risks_of_replay(search(selected)), *overlap.warnings()]
