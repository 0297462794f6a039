"""The public ``requeue()`` function, which is documented in docs/reference/api.md."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import cast
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import serving_if_listed, serving_message
from django_outbox.exceptions import DeadLettersUnavailable, OutboxError
from django_outbox.foundation.orm.tenancy import configured, confined_tenant
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.messages.changes import (
    CHUNK,
    REQUEUE,
    Changed,
    Messages,
    Progress,
    id_chunks,
)
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.selected.base import Selected
from django_outbox.operations.selected.database import select_rows
from django_outbox.operations.selected.ids import (
    full_id,
    letters_named,
    unmatched_among,
    with_calls_of_tasks,
)
from django_outbox.tenants import TENANT_HEADER

__all__ = ["requeue"]


@dataclass(frozen=True, slots=True)
class Requeued:
    """The numbers of messages that ``requeue()`` requeued and skipped."""

    requeued: int = 0
    in_flight: int = 0
    """The number of messages skipped because a relay is publishing them."""
    not_failed: int = 0
    """The number of messages skipped because there is no failure to retry now.

    They are published, discarded or paused, or are still waiting for their first attempt. An id that
    no message has counts too.
    """
    forgotten: int = 0
    """The number of old messages skipped because another service may have handled and forgotten them."""


def requeue(
    messages: Messages | UUID | str | Iterable[UUID | str],
    *,
    chunk: int = CHUNK,
    progress: Progress | None = None,
) -> Requeued:
    """Make dead and retrying messages due immediately, as the ``outbox_requeue`` command does.

    Dead messages become pending again, and their attempt count is reset. Retrying and postponed
    messages keep their attempt count. All other messages are skipped, and so are retrying messages
    in the state ``paused``, revoked calls, and old messages that another service may have handled and
    forgotten. To send one of those, give its id.

    A queryset changes only the outbox. An id also finds work that has failed in a consumer or a task,
    whether that is a delivery or a dead letter. As with ``--id``, it includes revoked calls and old
    messages, and each delivery or dead letter counts as one message.

    :param messages: A queryset of ``OutboxMessage`` objects, or one or more ids as ``--id`` takes them.
    :param chunk: The number of a queryset's messages to change per transaction.
    :param progress: A function that is called after each chunk with the number of messages
        inspected so far.
    :returns: An object with four counts: ``requeued``, ``in_flight`` (skipped because a relay is
        publishing them), ``forgotten`` and ``not_failed`` (skipped for any other reason).
    :raises OutboxError: If a short id is unknown or ambiguous, or if a dead-letter queue cannot be
        read. In the second case, the other work has been requeued. It is also raised, before any
        change, if a tenant is active and a message in the shared outbox is another tenant's.
    """
    if isinstance(messages, QuerySet | MessageSearch):
        _refuse_other_tenants(cast("Messages", messages))
        done = REQUEUE.apply(cast("Messages", messages), chunk=chunk, progress=progress)
    else:
        given = [messages] if isinstance(messages, UUID | str) else messages
        ids = [full_id(each) for each in given]
        _refuse_other_tenants(every_message().filter(message_id__in=ids))
        done = _requeue_ids(ids, progress)
    return Requeued(done.changed, done.in_flight, done.others, done.forgotten)


def _refuse_other_tenants(messages: Messages) -> None:
    tenant = confined_tenant(OutboxMessage)
    if tenant is None or configured() is None:  # Without the setting, no message names a tenant.
        return
    for ids in id_chunks(messages):
        rows = every_message().filter(id__in=ids).values_list("message_id", "headers")
        for message_id, headers in rows:
            if headers.get(TENANT_HEADER, tenant) != tenant:
                raise OutboxError(
                    f"The message {message_id} does not belong to the active tenant {tenant!r}, so"
                    " nothing was requeued. Select only that tenant's messages, or call requeue()"
                    " while no tenant is active."
                )


def _requeue_ids(ids: list[UUID], progress: Progress | None) -> Changed:
    by_outbox = defaultdict[str, list[UUID]](list)
    for message_id in ids:
        with serving_message(message_id):
            by_outbox[outbox_alias()].append(message_id)
    done = Changed()
    for alias, own in by_outbox.items():
        with serving_if_listed(alias):
            statuses = frozenset({Status.DEAD, Status.PENDING})
            selection = Selection(statuses=statuses, message_ids=with_calls_of_tasks(own))
            rows = select_rows(REQUEUE, selection)
            parts: list[Selected] = [rows, *letters_named(REQUEUE, selection)]
            done += Changed(others=len(unmatched_among(selection.message_ids, parts)))
            for part in parts:
                done += part.apply("", lambda seen, changed: None)
        if progress:
            progress(done.changed + done.skipped)
    if done.problems:
        raise DeadLettersUnavailable(" ".join(done.problems))
    return done
