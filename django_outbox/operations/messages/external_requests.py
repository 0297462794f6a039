"""What a forced replay does with the requests that a consumer has made with ``once_outside()``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from django.db.models import Q

from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.databases import alias_for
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
            scope = scope_of(current_tenant())
            identified = [message.identified() for message in group]
            ids = {scoped_id(message.id, scope) for message in identified}
            ids.update(message.unbound_id for message in identified if message.unbound_id)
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
    for alias in {alias_for(ExternalCall), inbox_alias(consumer)}:
        if is_configured(alias) and has_table(ExternalCall, alias):
            yield ExternalCall.objects.using(alias).filter(consumer=consumer.name)
