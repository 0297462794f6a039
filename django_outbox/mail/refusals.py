"""Find out whether a refusal concerns the whole mail account, or only one mail.

An answer such as 429 does not say which, so it counts no attempt at first. If another mail is then accepted,
the refused mails are *singled out*, and their further refusals count. That verdict is the ``last_cause`` of
their rows, so that other relays and later runs of ``outbox_relay --once`` know it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import QuerySet

from django_outbox.causes import Cause
from django_outbox.databases import database_for, outbox_alias
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.tenants import current_tenant

#: After this many refusals in a row, the circuit breaker opens and makes the relay wait.
_STREAK: Final = 10
#: The most mails whose verdict is changed at once.
_AT_ONCE: Final = 500


class Refusals:
    """The mails that each account has refused since it last accepted one.

    Call its methods in the mail's tenant, because each tenant may have an account of its own.
    """

    def __init__(self) -> None:
        self._refused: dict[tuple[str, str | None], deque[UUID]] = defaultdict(
            lambda: deque(maxlen=_AT_ONCE)
        )
        self._streak = 0

    def judge(self, message: Message, receipt: Receipt) -> Receipt:
        """Return the final receipt for a mail whose refusal may concern the whole account."""
        account = (message.topic, current_tenant())
        if not self._refused.get(account) and _last_cause(message) == Cause.MAIL_SINGLED_OUT:
            reason = f"{receipt.reason}, although other mail is accepted"
            return Receipt(message.id, Outcome.FAILED, reason, Cause.MAIL_SINGLED_OUT)
        self._refused[account].append(message.id)
        self._streak += 1
        # The other refused mails are postponed, so the relay gets further after each wait.
        return receipt if self._streak % _STREAK else replace(receipt, outcome=Outcome.BROKER_DOWN)

    def accepted(self, message: Message) -> None:
        """Record that a mail was accepted, and draw the conclusion for the refused mails."""
        self._streak = 0
        refused = self._refused.pop((message.topic, current_tenant()), ())
        cause = _last_cause(message)
        with suppress(DatabaseError):  # The mail has been sent, whatever happens here.
            if cause == Cause.MAIL_SINGLED_OUT:
                # The verdict was wrong, as under a rate limit that lets some mails pass.
                _change(_waiting(message), Cause.MAIL_SINGLED_OUT, Cause.MAIL_ACCOUNT)
            elif refused and cause != Cause.MAIL_ACCOUNT:  # Otherwise an outage has just ended.
                rows = _waiting(message).filter(message_id__in=set(refused))
                _change(rows, Cause.MAIL_ACCOUNT, Cause.MAIL_SINGLED_OUT)


def _waiting(message: Message) -> QuerySet[OutboxMessage]:
    return OutboxMessage.objects.using(outbox_alias()).pending().filter(topic=message.topic)


def _last_cause(message: Message) -> str | None:
    with suppress(DatabaseError):
        row = _waiting(message).filter(message_id=message.id)
        return row.values_list("last_cause", flat=True).first()
    return None


def _change(rows: QuerySet[OutboxMessage], old: Cause, new: Cause) -> None:
    # The ids are read first, so that the update locks no other rows.
    ids: Sequence[int] = list(rows.filter(last_cause=old.value).values_list("pk", flat=True))
    for start in range(0, len(ids), _AT_ONCE):
        with database_for(rows.db).atomic():
            some = rows.filter(pk__in=ids[start : start + _AT_ONCE], last_cause=old.value)
            some.update(last_cause=new.value)
