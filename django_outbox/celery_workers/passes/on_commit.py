"""Wake the relay when a transaction that has enqueued messages commits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final

from django.db import connections

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import MOST_IDS, Hints, Job, Work
from django_outbox.brokers.celery.wakeups.sender import wake_for_commit
from django_outbox.databases.clock import as_microseconds, as_moment
from django_outbox.databases.outboxes import outbox_in
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, Status

#: A call for the broker that is due later than this is left to its handler's process, or to a tick.
_SOON: Final = timedelta(seconds=1)


def wake_on_commit(messages: Sequence[OutboxMessage], **kwargs: Any) -> None:
    """Arrange for a wake-up after the commit. This is a receiver of ``message_enqueued``."""
    # Skip messages that Debezium publishes, which are never pending.
    first = next((message for message in messages if message.status == Status.PENDING), None)
    if first is None:
        return
    alias = first._state.db or ""
    work = Work.MAIL if first.kind == Kind.MAIL else Work.RELAY
    job = Job(work, *outbox_in(alias))
    ids = []
    # A large batch is itself a backlog, so none of it goes first. MongoDB's ids are no numbers.
    if len(messages) <= MOST_IDS and isinstance(first.pk, int):
        ids = [message.pk for message in messages]
    created_at = as_moment(first.created_at, connections[alias])
    is_for_later = as_moment(first.available_at, connections[alias]) > created_at + _SOON
    if first.kind == Kind.CELERY_TASK and is_for_later:  # It is always enqueued alone.
        return
    hints = Hints(since=as_microseconds(created_at), ids=ids)
    send = partial(wake_for_commit, job, hints)
    if first.kind == Kind.DURABLE_TASK:  # It is always enqueued alone.
        from django_outbox.durable.waking import due_time_of, wake_for_call

        send = partial(wake_for_call, job, first, hints, due_time_of(first, alias))
    id_range = (first.pk, messages[-1].pk)
    on_commit(partial(_wake, job, id_range, send), using=alias)


def _wake(job: Job, id_range: tuple[int, int], send: Callable[[], None]) -> None:
    try:
        if project_app().conf.task_always_eager:
            from django_outbox.relay.on_commit import publish_committed

            publish_committed(job.database, id_range)
        else:
            send()
    except ImproperlyConfiguredOutbox as error:
        lines = str(error).splitlines()  # The logger escapes line breaks within an argument.
        logger.error(
            "No consumer was run or woken, and the messages stay in the outbox until you fix this:"
            + "\n%s" * len(lines),
            *lines,
            extra={"event": "wake_up_failed", "error": class_name(error)},
        )
    except Exception as error:  # The transaction has committed, so its caller must not fail.
        logger.error(
            "Waking the consumers after a commit raised %s. The messages stay in the outbox.\n%s",
            class_name(error),
            Traceback(error),
            extra={"event": "wake_up_failed", "error": class_name(error)},
        )
