"""Find the requests that consumers have made with ``once_outside()``, and prepare them for a forced replay."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final
from uuid import UUID

from django.db.models import Case, Q, When

from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import Consumer, Mode, all_consumers
from django_outbox.databases import alias_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import listed_aliases, other_listed
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages import Message
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet
from django_outbox.tenants import (
    UnknownTenant,
    current_tenant,
    in_tenant_of,
    scope_of,
    scoped_id,
    tenant_of,
)

_SUCCEEDED: Final = Q(state=CallState.SUCCEEDED)
#: The most requests that are read for one message from each database.
MOST_REQUESTS: Final = 100


def requests_for(message: Message) -> list[ExternalCall]:
    """Return the first external requests that consumers have made for the message.

    Each is annotated with ``is_abandoned``, which is true if its reservation has ended without an outcome.

    :raises UnknownTenant: If the message's tenant does not exist.
    """
    is_abandoned = Q(state=CallState.RESERVED, lease_expires_at__lte=DatabaseNow())
    found: list[ExternalCall] = []
    with in_tenant_of(message):
        ids = _stored_ids([message])
        aliases = {alias_for(ExternalCall), *map(inbox_alias, all_consumers()), *listed_aliases()}
        for calls in _tables(aliases - {*other_listed()}):
            own = calls.filter(message_id__in=ids).order_by("id")
            own = own.annotate(is_abandoned=Case(When(is_abandoned, then=True), default=False))
            found += own[: MOST_REQUESTS + 1]
    return found


def _stored_ids(messages: Sequence[Message]) -> set[UUID]:
    """Return the ids under which the requests for these messages of the active tenant are stored."""
    scope = scope_of(current_tenant())
    identified = [message.identified() for message in messages]
    ids = {scoped_id(message.id, scope) for message in identified}
    return ids | {message.unbound_id for message in identified if message.unbound_id}


def set_repeats_due(consumer: Consumer, messages: Sequence[Message], *, is_due: bool) -> None:
    """Decide whether the handler makes its successful requests for these messages again.

    A replay without repeats clears the mark, which an earlier replay that was discarded may have left.
    One with repeats also allows the requests that ``find_call()`` has closed.
    """
    by_tenant = defaultdict(list)
    for message in messages:
        by_tenant[tenant_of(message)].append(message)
    for group in by_tenant.values():
        # The worker reports an unknown tenant when it gets the message.
        with suppress(UnknownTenant), in_tenant_of(group[0]):
            ids = _stored_ids(group)
            for requests in _requests_of(consumer):
                calls = requests.filter(message_id__in=ids)
                calls.filter(_SUCCEEDED).update(is_repeat_due=is_due)
                if is_due:
                    calls.update(is_closed=False)


def requests_warning(consumer: Consumer, *, is_repeated: bool) -> str:
    """Return what an operator must know about external requests before a forced replay, or ""."""
    if is_repeated:
        return "Successful requests of once_outside() are made again, with new idempotency keys."
    # The records may be in the tables of tenants that are not active.
    may_have_requests = configured() is not None and consumer.mode is Mode.SEEN
    successes = (calls.filter(_SUCCEEDED) for calls in _requests_of(consumer))
    if may_have_requests or any(calls.exists() for calls in successes):
        return (
            "Successful requests of once_outside() are not made again, and the handler gets their stored"
            " outcomes. To repeat them, add --repeat-requests."
        )
    return ""


def _requests_of(consumer: Consumer) -> Iterator[ExternalCallQuerySet]:
    for calls in _tables({alias_for(ExternalCall), inbox_alias(consumer)}):
        yield calls.filter(consumer=consumer.name)


def _tables(aliases: Iterable[str]) -> Iterator[ExternalCallQuerySet]:
    for alias in sorted(aliases):
        if is_configured(alias) and has_table(ExternalCall, alias):
            yield ExternalCall.objects.using(alias).all()
