"""Renew the leases of running calls and handlers, and notice when an operator stops one.

A pool process and its keeper both do that, and the row tells each whether the other was first. So a
task that holds the GIL keeps its lease, and so does one whose main process has died.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import Q

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import in_background, shared_connection
from django_outbox.databases.errors import describe_error
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.vendors import store_for
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.models import Delivery
from django_outbox.observers import untraced
from django_outbox.runtime.ticker import log_failed_job

logger = get_logger("django_outbox.consumers")

#: The most seconds between two calls of ``KeptLease.review``.
_REVIEW_INTERVAL = 0.25
#: The most seconds between two queries for a lease. Quicker calls and handlers cause none.
_QUERY_INTERVAL = 1.0
#: A lease is renewed when less than this share of it is left.
_RENEW_BELOW: Final = 0.75


@dataclass(slots=True, eq=False)
class KeptLease:
    """The lease of the call with ``message_id``, or of the deliveries with ``ids``."""

    outbox: OutboxTable
    token: UUID
    consumer: str = ""
    """The name under which a failed renewal is logged. It is empty if another holder logs that."""
    message_id: UUID | None = None
    ids: Collection[int] = ()
    review: Callable[[KeptLease], None] | None = None
    """Is called regularly in the background, and may change or drop the lease. It must be quick."""
    on_stop: Callable[[Collection[int]], None] | None = None
    """Is given the ids of the deliveries that an operator has asked to stop."""
    is_renewed: bool = True
    checked_at: float = field(default_factory=monotonic)
    is_warned_of: bool = False


class Leases:
    """Keeps leases in the background. Any thread may add and drop them."""

    def __init__(self) -> None:
        self._kept: dict[UUID, KeptLease] = {}

    def keep(self, lease: KeptLease) -> None:
        """Renew a lease until it is dropped."""
        self._kept[lease.token] = lease
        outbox = lease.outbox
        track = Track("leases", outbox.database, is_urgent=True)
        interval = _REVIEW_INTERVAL if lease.review else _QUERY_INTERVAL
        job = partial(self._review_and_renew, outbox)
        agenda.plan(job, _at_most(interval), (self, outbox), track)

    def drop(self, token: UUID) -> None:
        """Stop renewing a lease."""
        self._kept.pop(token, None)

    def clear(self) -> None:
        """Stop renewing all leases."""
        self._kept.clear()

    def _of(self, outbox: OutboxTable) -> list[KeptLease]:
        return [lease for lease in self._kept.copy().values() if lease.outbox == outbox]

    def _review_and_renew(self, outbox: OutboxTable) -> float | None:
        """Look after the outbox's leases. Return the seconds until the next call, or None if none is left."""
        for lease in self._of(outbox):
            if lease.review:
                with _logging_errors():
                    lease.review(lease)
        own = self._of(outbox)
        if any(monotonic() > lease.checked_at + _at_most(_QUERY_INTERVAL) for lease in own):
            for chunk in chunks(own):
                with _logging_errors(chunk), querying(outbox):
                    _check(outbox.database, chunk)
        return _at_most(_REVIEW_INTERVAL) if own else None


def _at_most(seconds: float) -> float:
    """Return this interval, or a shorter one if ``OUTBOX["LEASE"]`` is very short."""
    return min(outbox_settings().lease.total_seconds() / 12, seconds)


@contextmanager
def querying(outbox: OutboxTable) -> Iterator[None]:
    """Serve the outbox for a renewal, or for ``KeptLease.review``."""
    with in_background(), shared_connection(outbox.database, is_urgent=True), outbox.served():
        yield


def _check(alias: str, leases: Sequence[KeptLease]) -> None:
    """Report the deliveries that an operator has asked to stop, and renew the leases that end soon."""
    now = monotonic()
    duration = outbox_settings().lease
    message_ids = [lease.message_id for lease in leases if lease.message_id]
    delivery_ids = [pk for lease in leases for pk in lease.ids]
    rows = Delivery.objects.using(alias).filter(
        Q(message_id__in=message_ids) | Q(id__in=delivery_ids)
    )
    is_ending = Q(lease_expires_at__lt=DatabaseNow() + duration * _RENEW_BELOW)
    urgent = rows.filter(is_ending | Q(stop_requested_at__isnull=False))
    found = list(urgent.values_list("id", "lease_token", "stop_requested_at"))
    stopped = {pk: token for pk, token, asked_at in found if asked_at}
    for lease in leases:  # This comes first, because on SQLite a handler can block the renewal.
        ids = [pk for pk, token in stopped.items() if token == lease.token or pk in lease.ids]
        if ids and lease.on_stop:
            lease.on_stop(ids)
    urgent_tokens = {token for _, token, _ in found}
    tokens = {lease.token for lease in leases if lease.is_renewed} & urgent_tokens
    if tokens:
        store_for(alias).renew(rows.filter(is_ending), tokens, duration)
    for lease in leases:
        lease.checked_at = now
        lease.is_warned_of = False


@contextmanager
def _logging_errors(renewed: Sequence[KeptLease] = ()) -> Iterator[None]:
    try:
        with untraced(), suppress(UnknownTenant):
            yield
    except DatabaseError as error:
        _warn_if_late(renewed, describe_error(error))
    except Exception as error:
        log_failed_job("outbox leases", error)


def _warn_if_late(leases: Sequence[KeptLease], cause: str) -> None:
    """Log a failed renewal once. The handler's own connection may work, so nothing else would show it."""
    now = monotonic()
    seconds = outbox_settings().lease.total_seconds()
    late = {}
    for lease in leases:
        if lease.consumer and not lease.is_warned_of and now > lease.checked_at + seconds / 6:
            lease.is_warned_of = True
            late[lease.consumer] = lease
    for name, lease in late.items():
        extra = {"consumer": name, "database": lease.outbox.database, "error": cause}
        logger.warning(
            "%s: the lease of a running handler could not be renewed in the database %r (%s). Unless that works"
            " within %.0f s, another worker can start the same message. Renewing needs a second"
            " connection, so check the database's limit of connections.",
            name,
            lease.outbox.database,
            cause,
            max(lease.checked_at + seconds * _RENEW_BELOW - now, 0),
            extra={"event": "lease_not_renewed", **extra},
        )


#: The leases of the calls and handlers that run in this process.
own_leases: Final = Leases()
register_at_fork(after_in_child=own_leases.clear)
