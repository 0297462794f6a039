"""Which rows and columns a rollback must not destroy.

Whatever is not listed here is protected: every row of a table, and every value other than the
default in a column of a protected row. The filters run on historical models, so they may only use
the columns that their table had from the start.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from django.db.models import Q


@dataclass(frozen=True, slots=True)
class Needed:
    """The rows of a table that must not be lost, and the advice for a table that has some."""

    what: str = "rows"
    advice: str = "Copy what you need, because it cannot be computed again."
    rows: Q | None = None
    """A filter for the rows. None means all rows."""
    more_than: int = 0
    """The number of rows that ``migrate`` can store again by itself."""
    while_delivered: bool = False
    """Whether these are outbox messages that are needed only while one of their deliveries is."""


TABLES: Final = {
    "django_outbox.outboxmessage": Needed(
        "pending or dead messages",
        "Let outbox_relay publish them, and requeue or discard the dead ones.",
        Q(status__in=["pending", "dead"]),
    ),
    "django_outbox.delivery": Needed(
        "waiting or dead deliveries",
        "Let the workers and relays finish them, and requeue or discard the dead ones.",
        Q(status__in=["pending", "blocked", "dead"]),
    ),
    "django_outbox.unsentevent": Needed(
        "events that one of their publishers has not got",
        "Run a relay whose settings name that publisher. If it was removed, pruning deletes them.",
    ),
    "django_outbox.externalcall": Needed(
        "external requests without a known outcome",
        "Record their outcomes with outbox_calls.",
        Q(state__in=["reserved", "unknown"]),
    ),
    "django_outbox.storeddeadletter": Needed(
        "stored dead letters",
        "Requeue or discard them with outbox_dead_letters.",
        Q(status="dead"),
    ),
    "django_outbox.deadletterplace": Needed(
        "places of a broker's dead letters",
        "Requeue or discard those dead letters with outbox_dead_letters, and let outbox_consume finish.",
    ),
    # The row of a pause that has ended stays for as long as its messages may still be parked.
    "django_outbox.pause": Needed(
        "pauses",
        "End them with outbox_resume, and let a relay make their messages due again.",
    ),
    "django_outbox.schedule": Needed(
        "paused schedules",
        "Resume them in the admin. Otherwise, they would run again after the next upgrade.",
        Q(paused_at__isnull=False),
    ),
    "django_outbox.retiredtenant": Needed(
        "names of deleted tenants",
        "Without them, a new tenant with the same name can get the work of the deleted one.",
    ),
    "django_outbox_encryption.subjectkey": Needed(
        "keys of persons",
        "Without them, the data of these persons can never be decrypted.",
    ),
    "django_outbox_encryption.databaseaddress": Needed(
        "addresses of this database",
        "Without them, outbox_erase --again must be told which erasures belong to this database.",
        more_than=1,
    ),
    "django_outbox_webhooks.endpoint": Needed(
        "webhook endpoints",
        "Delete the endpoints that you no longer need.",
    ),
}

#: The columns that other rows need than those in ``TABLES``.
COLUMNS: Final = dict.fromkeys(
    (
        f"django_outbox.outboxmessage.{column}"
        for column in ("source", "event_id", "event_time", "named_consumer")
    ),
    Needed(
        "received events with waiting or dead deliveries",
        "Let the workers handle them, and requeue or discard the dead and unhandled ones.",
        while_delivered=True,
    ),
)

#: Tables and columns that hold only records of finished work, diagnoses, or what is stored again.
EXPENDABLE: Final = frozenset(
    {
        "django_outbox.aggregatecursor",
        "django_outbox.announcedlane",
        "django_outbox.auditedmessage",
        "django_outbox.auditentry",
        "django_outbox.capturedmessage",
        "django_outbox.consumerprocess",
        "django_outbox.delivery.discard_reason",
        "django_outbox.delivery.is_paused",
        "django_outbox.delivery.last_cause",
        "django_outbox.delivery.limited_task",
        "django_outbox.delivery.offered_at",
        "django_outbox.delivery.outage_failure",
        "django_outbox.delivery.overdue_attempt",
        "django_outbox.delivery.requeued_at",
        "django_outbox.delivery.requeues",
        "django_outbox.delivery.succeeded_at",
        "django_outbox.delivery.unroutable_since",
        "django_outbox.destination",
        "django_outbox.externalcall.is_closed",
        "django_outbox.externalcall.is_outcome_lost",
        "django_outbox.externalcall.is_repeat_due",
        "django_outbox.externalcall.original_id",
        "django_outbox.externalcall.refused_site",
        "django_outbox.externalcall.site",
        "django_outbox.historyinterval",
        "django_outbox.jobturn",
        "django_outbox.keysecret",
        "django_outbox.knownqueue",
        "django_outbox.messagekey",
        "django_outbox.outage",
        "django_outbox.outboxmessage.discard_reason",
        "django_outbox.outboxmessage.is_paused",
        "django_outbox.outboxmessage.last_attempt",
        "django_outbox.outboxmessage.last_cause",
        "django_outbox.outboxmessage.requeued_at",
        "django_outbox.outboxmessage.routed_to",
        "django_outbox.outboxmessage.unroutable_since",
        "django_outbox.owner",
        "django_outbox.processedmessage",
        "django_outbox.queuelease",
        "django_outbox.queueprogress",
        "django_outbox.quota",
        "django_outbox.receivedseries",
        "django_outbox.recreatedqueue",
        "django_outbox.relayprocess",
        "django_outbox.reply",
        "django_outbox.schedule.gaps",
        "django_outbox.scheduletiming",
        "django_outbox.sentnumber",
        "django_outbox.sentseries",
        "django_outbox.spareids",
        "django_outbox.startedattempt",
        "django_outbox.storeddeadletter.original_id",
        "django_outbox.storeddeadletter.protects_inbox",
        "django_outbox.storeddeadletter.task",
        "django_outbox.storedfailure",
        "django_outbox.storedresponse",
        "django_outbox.taskrun",
        "django_outbox.uncountedqueue",
        "django_outbox.wakeupcount",
        "django_outbox_encryption.exportedkey",
        "django_outbox_encryption.indexrecord",
        "django_outbox_encryption.keyfingerprint",
        "django_outbox_encryption.keymove",
        "django_outbox_webhooks.attempt",
        "django_outbox_webhooks.declaredevent",
        "django_outbox_webhooks.endpoint.last_cause",
        "django_outbox_webhooks.ownerdeletion",
        "django_outbox_webhooks.receivedwebhook",
    }
)
