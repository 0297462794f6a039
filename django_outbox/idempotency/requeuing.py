"""Requeue a dead-lettered message after an operator has recorded the outcome of its external
request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final
from uuid import UUID

from django_outbox.databases import is_secondary, outbox_alias, serving
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import ExternalCall
from django_outbox.operations.dead_letters.actions import SearchableStore
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.queues import (
    ON_BROKER,
    celery_keys,
    dead_letter_queues,
    without_place,
)
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.publishers.registry import all_brokers
from django_outbox.tenants import current_tenant, scoped_id, scopes_of
from django_outbox.transports.dead_letters import Decision, Visit

#: The maximum number of (dead letter, tenant) combinations that are tried in one queue to find the
#: messages of external requests.
_PAIRS: Final = 500_000
_FORGOTTEN: Final = (
    "an inbox may have forgotten messages older than OUTBOX['RETENTION']['processed']."
    " To accept a repeat, use outbox_dead_letters --requeue --include-forgotten"
)


def requeue_for(
    calls: Sequence[ExternalCall],
    reason: str = "",
    *,
    is_bounded: bool = True,
    with_brokers: bool = True,
    is_named: bool = False,
) -> dict[str, Visit]:
    """Requeue the dead letters of the messages for which these external requests were made.

    Only the dead-letter queues of the consumer that made a request are searched. If ``is_bounded``
    is true, only the first ``REACH`` dead letters of a broker's queue are read. If ``with_brokers``
    is false, none are. Dead letters that an inbox may have forgotten are refused, unless ``is_named``
    says that the operator has given their ids.

    Return a ``Visit`` with the counts for each queue name. If a broker is unreachable, the error is
    in ``Visit.interruption`` and is not raised.
    """
    requeue = partial(_requeue, reason=reason, is_bounded=is_bounded, is_named=is_named)
    listed = listed_aliases()
    if not listed:
        return requeue(calls, with_brokers=with_brokers)
    visits: dict[str, Visit] = {}
    messages = len({(call._state.db, call.consumer, call.message_id) for call in calls})
    homes = {call._state.db for call in calls}
    # A request is recorded in the outbox of its message, unless once_outside() was given another.
    for alias in sorted(listed, key=lambda each: each not in homes):
        if alias not in homes and sum(each.requeued for each in visits.values()) >= messages:
            break
        with serving(alias):
            found = requeue(calls, with_brokers=with_brokers and not is_secondary(alias))
        visits |= {f"{queue} in {alias}": visit for queue, visit in found.items()}
    return visits


def _requeue(
    calls: Sequence[ExternalCall],
    *,
    reason: str,
    is_bounded: bool,
    with_brokers: bool,
    is_named: bool,
) -> dict[str, Visit]:
    stores = AllDeadLetters(needs_database=True, is_bounded=is_bounded, with_brokers=with_brokers)
    wanted: defaultdict[str, set[UUID]] = defaultdict(set)
    for consumer in {call.consumer for call in calls}:
        for queue in _queues_of(consumer, stores.queues()):
            wanted[queue].update(call.message_id for call in calls if call.consumer == consumer)
    visits = {}
    # Tables come last, so that they include what is moved there while the broker is read.
    for queue in sorted(wanted, key=lambda name: (not name.endswith(ON_BROKER), name)):
        store = stores.store_of(queue)
        try:
            if ids := tuple(_message_ids(wanted[queue], store, queue)):
                selection = Selection(message_ids=ids)
                visits[queue] = visit = store.change(
                    queue,
                    selection,
                    Decision.REQUEUE,
                    reason=reason,
                    include=Include.UNSEEN if is_named else Include.NONE,
                )
                if visit.forgotten:
                    visit.refused[_FORGOTTEN] = visit.forgotten
        except OutboxError as error:
            visits[queue] = Visit(total=0, interruption=str(error))
    return visits


def resolution(took_effect: bool, requeued: int) -> str:
    """Return the audit log's text for external requests whose outcome an operator has recorded.

    It says whether they took effect, and how many dead letters were requeued, if any were.
    """
    effect = "Took effect." if took_effect else "Had no effect."
    return f"{effect} Dead letters requeued: {requeued:,}." if requeued else effect


def _queues_of(consumer: str, shown: Sequence[str]) -> Iterator[str]:
    """Yield the dead-letter queue names in ``shown`` that can hold this consumer's messages."""
    declared = {
        (broker.alias, queue.dead_letter_queue): queue.consumers
        for broker in all_brokers()
        if broker.is_configured
        for queue in broker.queues()
    }
    readers = {
        name: declared.get((each.alias, each.name), ())
        for name, each in dead_letter_queues(celery_keys(outbox_alias())).items()
    }
    # A queue that names no consumers can be read by any.
    own = {name for name, names in readers.items() if consumer in names} or {
        name for name, names in readers.items() if not names
    }
    for queue in shown:
        if queue == f"consumer:{consumer}" or without_place(queue) in own:
            yield queue


def _message_ids(of_calls: set[UUID], store: SearchableStore, queue: str) -> Iterable[UUID]:
    """Return the message ids to select in ``queue`` to find the dead letters of external requests.

    ``of_calls`` holds the ``message_id`` of each request. Without tenants, it is returned
    unchanged. With tenants, a request may store a hash of the message id and the tenant instead, so
    that hash is computed for the queue's dead letters and looked up in ``of_calls``.
    """
    hook = configured()
    if hook is None:
        return of_calls
    active = current_tenant()
    tenants = [None, *scopes_of([active] if active is not None else map(str, hook.names()))]
    candidates: Iterable[UUID]
    if isinstance(store, DeadDeliveries | DeadLetterTable):
        newest = store.matching(queue, Selection()).order_by("-id")
        candidates = newest.values_list("message_id", flat=True)[: _PAIRS // len(tenants)]
    else:
        candidates = (letter.id for letter in store.find(queue, Selection()).letters)
    return {
        each for each in candidates if any(scoped_id(each, name) in of_calls for name in tenants)
    }
