"""Read the state that the reference predicts. It is read after every step, so this must be fast."""

from collections import Counter
from dataclasses import dataclass
from uuid import UUID

from django.db import connection
from django.db.models import Case, Q, When

from django_outbox.consumers.registry import REACTION_SUFFIX
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from tests.contract.model.reference import DONE, ENDPOINT, OPEN, OUTBOX
from tests.testapp.models import LedgerEntry

_STATUSES = {"pending": OPEN, "blocked": OPEN, "published": DONE}


@dataclass
class Row:
    """An outbox message or a delivery."""

    status: str
    attempts: int
    token: UUID | None
    is_blocked: bool
    is_leased: bool
    is_delayed: bool
    is_running: bool = False
    has_started: bool = False


def _is_reaction(name):
    return name.endswith(REACTION_SUFFIX)


def _flag(*conditions, **lookups):
    return Case(When(Q(*conditions, **lookups), then=1), default=0)


def _row(status, attempts, token, *flags):
    token = token and UUID(str(token))
    return Row(
        _STATUSES.get(status, status), attempts, token, status == "blocked", *map(bool, flags)
    )


#: Texts that had a meaning up to 0.10.0, and one that never had.
_MISLEADING = (
    "No attempt was counted: a relay died or lost its lease, so the message is published alone",
    "A relay died or lost its lease, so the message was published alone",
    "discarded: cancelled by the application",
    "discarded: replaced by message 7",
    "the message expired before it was sent",
    "the handler ran for longer than CONSUMER_TIMEOUT, attempt 1",
    "something else",
)


def reword_errors(step):
    """Give every stored error another text, which must not change any behaviour."""
    for model in (OutboxMessage, Delivery):
        model.objects.exclude(last_error="").update(last_error=_MISLEADING[step % len(_MISLEADING)])


class Tables:
    def __init__(self):
        self.numbers = {}
        """The number of each message, by its id."""
        leased = _flag(lease_expires_at__gt=DatabaseNow())
        delayed = _flag(available_at__gt=DatabaseNow())
        columns = ("message_id", "status", "attempts", "lease_token", leased, delayed)
        place = ("destination__kind", "destination__name")
        started = _flag(started_at__isnull=False)
        querysets = (
            OutboxMessage.objects.values_list(*columns),
            Delivery.objects.values_list(*place, *columns, "is_running", started),
            LedgerEntry.objects.values_list("account", "amount"),
            ProcessedMessage.objects.values_list("consumer", "message_id"),
        )
        self._queries = [
            each.order_by("pk").query.get_compiler("default").as_sql() for each in querysets
        ]

    def read(self):
        """Return the rows by (place, number), and those pairs for the effects, the inbox and reactions."""
        with connection.cursor() as cursor:
            messages, deliveries, effects, inbox = (
                (cursor.execute(*query), cursor.fetchall())[1] for query in self._queries
            )
        rows = {(OUTBOX, self._number(id_)): _row(*rest) for id_, *rest in messages}
        for kind, name, id_, *rest in deliveries:
            place = name if kind in ("consumer", "publisher") else ENDPOINT
            if not _is_reaction(place):
                rows[place, self._number(id_)] = _row(*rest)
        return (
            rows,
            [each for each in effects if not _is_reaction(each[0])],
            [(name, self._number(id_)) for name, id_ in inbox if not _is_reaction(name)],
            Counter((it.removesuffix(REACTION_SUFFIX), n) for it, n in effects if _is_reaction(it)),
        )

    def _number(self, message_id):
        return self.numbers[UUID(str(message_id))]
