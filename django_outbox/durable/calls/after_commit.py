"""Send a handler's stored calls from the handler's own process, right after its commit.

So they wait for no queue, need no relay, and keep their place among the ``on_commit`` callbacks. If the
process or the broker fails, the rows stay pending, and any relay sends them.

The rows become due only after a lease, so that no relay sends them first. Leaving them to a relay would
strand them in a service that has none.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from time import monotonic
from typing import Final
from uuid import UUID

from django_outbox.brokers.celery.log import logger
from django_outbox.conf import outbox_settings, with_call_route
from django_outbox.databases import Database, compat, lifecycle, serving
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import OutboxTable, outbox_in
from django_outbox.databases.parking import IS_DUE_LATER
from django_outbox.durable.calls.storing import NewCall
from django_outbox.durable.results import note_uncommitted
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages.routing import CELERY_TASKS, Kind
from django_outbox.models import OutboxMessage
from django_outbox.relay.health import WakeUpHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.signals import send_breaker_closed

#: The number of rows that one statement names.
_CHUNK: Final = 100
#: The seconds for which a handler's process sends the calls that an outage has left.
_CATCHING_UP: Final = 1.0
#: For each outbox with calls that this process could not send, the monotonic time of the first failure.
_outages: Final[dict[OutboxTable, float]] = {}


def send_after_commit(database: Database, new: NewCall) -> None:
    """Write the row in the open transaction, and send it after the earlier ``on_commit`` callbacks."""
    __traceback_hide__ = True
    _, latest = next(compat.latest_commit_callbacks(database.connection), (0, None))
    calls = latest if isinstance(latest, _Calls) else _Calls(database)
    new.write(database)
    calls.ids.append(new.row.message_id)
    note_uncommitted(database, new.row.correlation_id)
    on_commit(calls, database.alias)


class _Calls:
    """The ``on_commit`` callback that consecutive calls share. Its first run sends them all."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.ids: list[UUID] = []
        """The ids of the outbox messages. The rollback of a savepoint may have removed some."""

    def __call__(self) -> None:
        ids = self.ids
        self.ids = []
        if not ids:
            return
        try:
            with serving(self._database.alias):
                relay = self._relay()
                for first in range(0, len(ids), _CHUNK):
                    self._send(relay, ids[first : first + _CHUNK])
                _follow_outage(relay)
        except Exception as error:  # The handler's later callbacks must still run.
            logger.error(
                "Sending a handler's task calls raised %s. They stay in the outbox for a relay.\n%s",
                class_name(error),
                Traceback(error),
                extra={"event": "calls_left_to_relay", "error": class_name(error)},
            )

    def _relay(self) -> Relay:
        settings = with_call_route(outbox_settings())
        return Relay(
            self._database,
            replace(settings, routes=settings.routes.of_kind(Kind.CELERY_TASK)),
            topics=settings.routes.topics_of([CELERY_TASKS]),
            runs_schedules=False,
            task_heartbeat=WakeUpHeartbeat,
        )

    def _send(self, relay: Relay, ids: list[UUID]) -> None:
        rows = OutboxMessage.objects.using(self._database.alias).filter(message_id__in=ids)
        row_ids = list(rows.values_list("id", flat=True))
        held = rows.pending().filter(IS_DUE_LATER, attempts=0)
        lifecycle.make_due(held)
        if not uses_sql(self._database.connection):  # MongoDB cannot claim particular rows.
            relay.publish_due()
            return
        unsent = len(row_ids)
        idle_rounds = 0
        # A round may only declare a queue.
        while unsent > 0 and idle_rounds < 2:
            published = relay.publish_first(row_ids).published
            unsent -= published
            idle_rounds += not published


def _follow_outage(relay: Relay) -> None:
    """Report the end of a broker's outage and catch up, because a service that only receives may have no relay."""
    outbox = outbox_in(relay.database.alias)
    if relay.is_any_broker_down:
        _outages.setdefault(outbox, monotonic())
    elif relay.totals.published and (began := _outages.pop(outbox, None)) is not None:
        send_breaker_closed(CELERY_TASKS, timedelta(seconds=monotonic() - began))
        relay.publish_due(_CATCHING_UP)
