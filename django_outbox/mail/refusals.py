"""Find out whether a refusal concerns the whole mail account, or only one mail.

An answer such as 429 does not say which, so it counts no attempt at first. If another mail is then accepted,
the refused mails are *singled out*, and their further refusals count. That verdict is the ``last_cause`` of
their rows, so that other relays and later runs of ``outbox_relay --once`` know it. It is withdrawn if many
of them are refused in a row, or if the answer speaks of a quota.

Any other refusal of a whole mail is treated in the same way once several mails have got the same answer.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.mail.failures import QuotaRefusal, UnexplainedRefusal
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.tenants import current_tenant

#: After this many refusals in a row, the circuit breaker opens and makes the relay wait, unless new mail is due.
_STREAK: Final = 10
#: If this many mails have got the same unexplained refusal, it may concern the account.
_ALIKE: Final = 3
#: A dead mail counts among those for this long.
_RECENT: Final = timedelta(days=1)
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
        self._counted: dict[tuple[str, str | None], set[UUID]] = defaultdict(set)
        """The singled-out mails that have been refused since then."""
        self._streak = 0
        self._reason = ""

    def make_way(self, message: Message) -> Receipt | None:
        """Return a receipt that postpones a refused mail without a request, if new mail waits behind it.

        Return None if the mail should be tried.
        """
        if (
            len(self._refused.get((message.topic, current_tenant()), ())) >= _STREAK
            and _last_cause(message) == Cause.MAIL_ACCOUNT
            and _is_new_mail_due(message)
        ):
            return Receipt(message.id, Outcome.POSTPONED, self._reason, Cause.MAIL_ACCOUNT)
        return None

    def judge(self, message: Message, receipt: Receipt) -> Receipt:
        """Return the final receipt for a mail whose refusal may concern the whole account."""
        account = (message.topic, current_tenant())
        if self._is_singled_out(message, receipt):
            reason = f"{receipt.reason}, although other mail is accepted"
            if receipt.is_permanent:
                return replace(receipt, reason=reason, cause=Cause.MAIL_SINGLED_OUT)
            return Receipt(message.id, Outcome.FAILED, reason, Cause.MAIL_SINGLED_OUT)
        is_withdrawn = len(self._counted.get(account, ())) >= _STREAK
        is_unexplained = isinstance(receipt, UnexplainedRefusal) and not is_withdrawn
        if is_unexplained and not _suspects_account(message, receipt):
            return receipt
        self._refused[account].append(message.id)
        self._streak += 1
        self._reason = receipt.reason
        # A wait would delay new mail, which may be accepted: it may have another sender, for example.
        if self._streak < _STREAK or _is_new_mail_due(message):
            return Receipt(message.id, Outcome.POSTPONED, receipt.reason, Cause.MAIL_ACCOUNT)
        # The other refused mails are postponed, so the relay gets further after each wait.
        self._streak = 0
        return Receipt(message.id, Outcome.BROKER_DOWN, receipt.reason, Cause.MAIL_ACCOUNT)

    def _is_singled_out(self, message: Message, receipt: Receipt) -> bool:
        """Return whether this refusal counts, because the account has worked since the last one."""
        account = (message.topic, current_tenant())
        if self._refused.get(account) or isinstance(receipt, QuotaRefusal):
            return False
        if _last_cause(message) != Cause.MAIL_SINGLED_OUT:
            return False
        self._counted[account].add(message.id)
        if len(self._counted[account]) < _STREAK:
            return True
        with suppress(DatabaseError):  # This process knows it in any case.
            _change(_waiting(message), Cause.MAIL_SINGLED_OUT, Cause.MAIL_ACCOUNT)
        return False

    def accepted(self, message: Message) -> None:
        """Record that a mail was accepted, and draw the conclusion for the refused mails."""
        self._streak = 0
        self._counted.pop((message.topic, current_tenant()), None)
        refused = self._refused.pop((message.topic, current_tenant()), ())
        cause = _last_cause(message)
        with suppress(DatabaseError):  # The mail has been sent, whatever happens here.
            if cause == Cause.MAIL_SINGLED_OUT:
                # The verdict was wrong, as under a rate limit that lets some mails pass.
                _change(_waiting(message), Cause.MAIL_SINGLED_OUT, Cause.MAIL_ACCOUNT)
            elif refused and cause != Cause.MAIL_ACCOUNT:  # Otherwise an outage has just ended.
                rows = _waiting(message).filter(message_id__in=set(refused))
                _change(rows, Cause.MAIL_ACCOUNT, Cause.MAIL_SINGLED_OUT)


def _of_mailer(message: Message) -> OutboxMessageQuerySet:
    return OutboxMessage.objects.using(outbox_alias()).filter(topic=message.topic)


def _waiting(message: Message) -> OutboxMessageQuerySet:
    return _of_mailer(message).pending()


def _is_new_mail_due(message: Message) -> bool:
    """Return whether another mail of this mailer is due that has never been tried, or was only deferred."""
    with suppress(DatabaseError):
        new = _waiting(message).ready().filter(last_cause__in=["", Cause.MAIL_DEFERRED.value])
        new = new.exclude(message_id=message.id)
        # From the end of the queue, because the refused mails are at its head.
        return new.order_by("-available_at").values_list("pk").first() is not None
    return False


def _suspects_account(message: Message, receipt: Receipt) -> bool:
    """Return whether other mails have got the same refusal, or are about to show if they do."""
    if receipt.is_permanent and _is_new_mail_due(message):
        return True  # Otherwise the first mails of a backlog would be dead before the rule applies.
    alike = _of_mailer(message).filter(last_error__contains=receipt.reason)
    alike = alike.exclude(message_id=message.id).exclude(last_cause=Cause.MAIL_SINGLED_OUT.value)
    with suppress(DatabaseError):
        recent = (alike.pending(), alike.dead().filter(available_at__gt=DatabaseNow() - _RECENT))
        return 1 + sum(len(each.values_list("pk")[:_ALIKE]) for each in recent) >= _ALIKE
    return False


def _last_cause(message: Message) -> str | None:
    with suppress(DatabaseError):
        row = _waiting(message).filter(message_id=message.id)
        return row.values_list("last_cause", flat=True).first()
    return None


def _change(rows: OutboxMessageQuerySet, old: Cause, new: Cause) -> None:
    # The ids are read first, so that the update locks no other rows.
    ids: Sequence[int] = list(rows.filter(last_cause=old.value).values_list("pk", flat=True))
    for start in range(0, len(ids), _AT_ONCE):
        with database_for(rows.db).atomic():
            some = rows.filter(pk__in=ids[start : start + _AT_ONCE], last_cause=old.value)
            some.update(last_cause=new.value)
