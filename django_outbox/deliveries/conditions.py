"""Filters for where a delivery is in its life cycle, according to the database's clock.

Each delivery matches exactly one of the filters from ``BLOCKED`` on. lifecycle.py has the changes between them.
"""

from __future__ import annotations

from typing import Final

from django.db.models import Q

from django_outbox.causes import OUTAGE_CAUSES
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import Status
from django_outbox.databases.parking import IS_DUE, IS_DUE_LATER

OPEN_STATUSES: Final = (Status.PENDING, Status.BLOCKED)
OPEN: Final = Q(status__in=OPEN_STATUSES)
UNLEASED: Final = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
_LEASED: Final = Q(lease_expires_at__gt=DatabaseNow())
_WAITING: Final = Q(UNLEASED, status=Status.PENDING)
#: The wait for an outage uses no attempt, but nobody has scheduled it.
_WILL_BE_RETRIED: Final = Q(attempts__gt=0) | Q(last_cause__in=[it.value for it in OUTAGE_CAUSES])

#: It waits for an earlier delivery of its aggregate.
BLOCKED: Final = Q(UNLEASED, status=Status.BLOCKED)
#: It would be due, but a loop has found that its topic is paused.
PAUSED: Final = Q(_WAITING, is_paused=True)
DUE: Final = _WAITING & IS_DUE
CLAIMED: Final = Q(OPEN, _LEASED, is_running=False)
STARTED: Final = Q(OPEN, _LEASED, is_running=True)
#: It is due later, and has used at least one attempt or waits for the end of an outage.
RETRYING: Final = Q(_WAITING, IS_DUE_LATER, _WILL_BE_RETRIED)
#: It is due later for any other reason.
POSTPONED: Final = Q(_WAITING, IS_DUE_LATER, ~_WILL_BE_RETRIED)
DONE: Final = Q(status=Status.DONE.value)
DEAD: Final = Q(status=Status.DEAD.value)
DISCARDED: Final = Q(status=Status.DISCARDED.value)
