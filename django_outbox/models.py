"""The models of the outbox, the inbox and the database transport, and those used to operate them."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BooleanField, Expression, Q
from django.db.models.sql.compiler import SQLCompiler
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import CAUSE_LENGTH
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField, ExactJSONField, UnicodeTextField
from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.parking import is_parked
from django_outbox.keys import KeyOutcome
from django_outbox.messages.routing import Kind

__all__ = [
    "AggregateCursor",
    "AuditEntry",
    "AuditOrigin",
    "AuditOutcome",
    "CallState",
    "CapturedMessage",
    "ConsumerProcess",
    "DeadLetterStatus",
    "Delivery",
    "DeliveryQuerySet",
    "DeliveryStatus",
    "Destination",
    "DestinationKind",
    "ExternalCall",
    "FailureOutcome",
    "HistoryInterval",
    "MessageKey",
    "OutboxMessage",
    "OutboxMessageQuerySet",
    "Pause",
    "PauseKind",
    "PauseQuerySet",
    "ProcessedMessage",
    "RelayProcess",
    "RelayProcessQuerySet",
    "Schedule",
    "ScheduleTiming",
    "Status",
    "StoredDeadLetter",
    "StoredFailure",
    "StoredResponse",
    "TaskRun",
]

#: Django creates no tables on a database without these features. That applies to MongoDB, where
#: the app django_outbox.mongodb creates the collections instead.
DATABASE_FEATURES = ("supports_expression_defaults",)

# The ordering rule of claims, as a condition for querysets.


class IsBlocked(Expression):
    """A condition that is true if a pending message waits for an earlier one of its aggregate.

    Use it only in queries without joins, because its SQL does not qualify column names with the
    table.
    """

    conditional = True

    def __init__(self) -> None:
        super().__init__(output_field=BooleanField())

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper
    ) -> tuple[str, tuple[Any, ...]]:
        return database_for(connection.alias).blocked()

    def as_mql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, as_expr: bool = False
    ) -> Any:
        """Return the same condition for django-mongodb-backend."""
        database: Any = database_for(connection.alias)
        condition = database.blocked_condition().resolve_expression(compiler.query)
        return condition.as_mql(compiler, connection, as_expr=as_expr)


# The outbox. Its rows are written in the same transaction as the business change.

#: This is a string because, with a UUID and mysqlclient, Django writes a constraint that MariaDB
#: cannot parse.
_NIL_UUID = models.Value(UUID(int=0).hex)


class Status(models.TextChoices):
    """The status of a message. A message in flight is pending and has a lease."""

    PENDING = "pending", _("pending")
    PUBLISHED = "published", _("published")
    DEAD = "dead", _("dead")
    DISCARDED = "discarded", _("discarded")


class OutboxMessageQuerySet(models.QuerySet["OutboxMessage"]):
    """Filters for the current state of messages. Times are compared with the database's clock."""

    def pending(self) -> OutboxMessageQuerySet:
        """Return the messages that are due, scheduled, waiting for a retry, or in flight."""
        return self.filter(status=Status.PENDING)

    def relayed(self) -> OutboxMessageQuerySet:
        """Return the messages whose ``kind`` this project's relays publish."""
        return self.filter(kind__in=outbox_settings().routes.kinds)

    def other_kind(self) -> OutboxMessageQuerySet:
        """Return the pending, unleased messages whose ``kind`` this project's relays ignore."""
        return self.pending().not_leased().exclude(kind__in=outbox_settings().routes.kinds)

    def due(self) -> OutboxMessageQuerySet:
        """Return the pending messages that are due, have no active lease, and are published by relays."""
        return self.pending().relayed().not_leased().filter(available_at__lte=DatabaseNow())

    def ready(self) -> OutboxMessageQuerySet:
        """Return the due messages that have no counted attempt."""
        return self.due().filter(attempts=0)

    def scheduled(self) -> OutboxMessageQuerySet:
        """Return the pending messages that relays will publish, but are not yet due or attempted."""
        later = self.pending().relayed().filter(attempts=0, available_at__gt=DatabaseNow())
        return later.exclude(is_parked())

    def paused(self) -> OutboxMessageQuerySet:
        """Return the pending messages that a relay has hidden from claims because of a pause.

        Their ``available_at`` is 7,200 years later than their due time, until a relay restores it
        after the pause. A message of a paused topic is not included before a relay has reached it.
        """
        return self.pending().filter(is_parked())

    def retrying(self) -> OutboxMessageQuerySet:
        """Return the attempted messages that wait for a retry, whether or not it is due.

        Messages that are in flight or in ``paused()`` are not included.
        """
        return self.pending().relayed().not_leased().filter(attempts__gt=0).exclude(is_parked())

    def in_flight(self) -> OutboxMessageQuerySet:
        """Return the messages that a relay or another process holds under an active lease."""
        # Every leased row has an attempt. The redundant condition lets the query use a small index.
        return self.pending().filter(attempts__gt=0, lease_expires_at__gt=DatabaseNow())

    def blocked(self) -> OutboxMessageQuerySet:
        """Return the pending messages that have to wait for another message of their aggregate.

        This is the rule that claims use. A message without attempts waits while any pending message
        of its aggregate has an attempt. A message with attempts waits only for an earlier one that
        has attempts. Both wait for a dead message if its route has ``on_dead="block"``. An
        unroutable message blocks only messages with the same topic.

        A blocked message is also included in ``ready()``, ``scheduled()`` or ``retrying()``.
        """
        return self.pending().filter(IsBlocked()).exclude(is_parked())

    def not_leased(self) -> OutboxMessageQuerySet:
        """Return the messages that have no lease, or whose lease has expired."""
        return self.filter(Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow()))

    def published(self) -> OutboxMessageQuerySet:
        """Return the messages that the publisher has confirmed."""
        return self.filter(status=Status.PUBLISHED)

    def dead(self) -> OutboxMessageQuerySet:
        """Return the messages that the relay has stopped trying to publish."""
        return self.filter(status=Status.DEAD)

    def discarded(self) -> OutboxMessageQuerySet:
        """Return the messages that an operator discarded, or that were cancelled or have expired."""
        return self.filter(status=Status.DISCARDED)


class OutboxMessage(models.Model):
    """One message in the outbox: an event, a task message, an e-mail or an incoming webhook.

    It starts as pending, and becomes published when its publisher confirms it. It can instead
    become dead, if the relay stops trying to publish it, or be discarded. An event that Debezium
    publishes is stored as published from the start.
    """

    id = models.BigAutoField(primary_key=True)
    message_id = models.UUIDField(_("message id"), unique=True)
    topic = models.CharField(_("topic"), max_length=255)
    schema_version = models.PositiveSmallIntegerField(_("schema version"), default=1, db_default=1)
    aggregate_type = ExactCharField(_("aggregate type"), max_length=100, blank=True, db_default="")
    aggregate_id = ExactCharField(_("aggregate id"), max_length=255, blank=True, db_default="")
    sequence = models.BigIntegerField(_("sequence"), null=True, blank=True)
    payload = ExactJSONField(_("payload"), encoder=DjangoJSONEncoder)
    headers = ExactJSONField(
        _("headers"), default=dict, db_default={}, blank=True, encoder=DjangoJSONEncoder
    )
    correlation_id = models.CharField(
        _("correlation id"), max_length=255, blank=True, db_default=""
    )
    causation_id = models.CharField(_("causation id"), max_length=255, blank=True, db_default="")
    size = models.PositiveIntegerField(_("size in bytes"), default=0, db_default=0)
    status = models.CharField(
        _("status"),
        max_length=10,
        choices=Status,
        default=Status.PENDING,
        db_default=Status.PENDING,
    )
    available_at = models.DateTimeField(_("due at"), db_default=DatabaseNow())
    attempts = models.PositiveSmallIntegerField(_("attempts"), default=0, db_default=0)
    lease_token = models.UUIDField(_("lease token"), null=True, blank=True, editable=False)
    lease_expires_at = models.DateTimeField(
        _("lease ends at"), null=True, blank=True, editable=False
    )
    leased_by = models.CharField(_("leased by"), max_length=100, blank=True, db_default="")
    published_at = models.DateTimeField(_("published at"), null=True, blank=True)
    last_error = models.TextField(_("last error"), blank=True, default="", db_default="")
    # When the message was first found unroutable after it was enqueued or requeued. A settle does not
    # clear it, so it is meaningless if the message is not pending or has no attempts.
    unroutable_since = models.DateTimeField(
        _("unroutable since"), null=True, blank=True, editable=False
    )
    index_tag = models.CharField(
        _("index tag"), max_length=100, blank=True, db_default="", editable=False
    )
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # This has no choices and no constraint, because later releases may write other kinds.
    kind = models.CharField(
        _("kind"), max_length=20, default=Kind.EVENT.value, db_default=Kind.EVENT.value
    )
    # The priority of a Django task. It is negated because MariaDB 10.6 has no descending indexes.
    niceness = models.SmallIntegerField(_("niceness"), null=True, blank=True, editable=False)
    # A value of causes.Cause. It is empty if the failure was recorded by an older version.
    last_cause = models.CharField(
        _("cause"), max_length=CAUSE_LENGTH, blank=True, default="", db_default=""
    )
    # A requeue and the end of a pause backdate available_at to keep the order, so the waiting time is measured
    # from here.
    requeued_at = models.DateTimeField(_("requeued at"), null=True, blank=True, editable=False)
    # Set by a replay. Such a message gets no new deliveries to webhook endpoints.
    replayed_at = models.DateTimeField(_("replayed at"), null=True, blank=True, editable=False)

    #: Set on the instance that ``enqueue`` returns if it was given a key. This is not a column.
    key_outcome: KeyOutcome | None = None

    objects = OutboxMessageQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("outbox message")
        verbose_name_plural = _("outbox messages")
        # The admin uses these and Django's "view". It never checks "add", "change" or "delete".
        permissions = [
            ("requeue_outboxmessage", "Can requeue messages"),
            ("discard_outboxmessage", "Can discard messages"),
            ("replay_outboxmessage", "Can replay published messages"),
            ("reveal_outboxmessage", "Can reveal personal data in messages"),
            ("reveal_arguments_outboxmessage", "Can reveal the arguments of tasks"),
            ("stop_outboxmessage", "Can stop running tasks and consumers"),
        ]
        indexes = [
            # Claims read pending messages in the order of this index.
            VendorIndex(
                name="django_outbox_due",
                fields=["available_at", "id"],
                where=Q(status="pending"),
                mysql_fields=["status", "available_at", "id"],
            ),
            # A relay that runs Django tasks reads them in order of priority.
            VendorIndex(
                name="django_outbox_tasks",
                fields=["niceness", "available_at", "id"],
                where=Q(status="pending", niceness__isnull=False),
                mysql_fields=["status", "niceness", "available_at", "id"],
            ),
            # Busy messages: those in flight, waiting for a retry, or left by a relay that crashed.
            VendorIndex(
                name="django_outbox_busy",
                fields=["aggregate_type", "aggregate_id", "id"],
                where=Q(status="pending", attempts__gt=0),
                mysql_fields=["status", "attempts"],
            ),
            # Lets a claim find an aggregate's first unattempted message without reading all due rows.
            VendorIndex(
                name="django_outbox_fresh",
                fields=["aggregate_id", "aggregate_type", "available_at"],
                where=Q(status="pending", attempts=0) & ~Q(aggregate_id=""),
                mysql_fields=[],
            ),
            # Finds one person's messages by the keyed hash of a payload field.
            VendorIndex(
                name="django_outbox_tag",
                fields=["index_tag", "id"],
                where=~Q(index_tag=""),
                mysql_fields=["index_tag", "id"],
            ),
            # Used by pruning, and by the admin's lists of messages that are no longer pending.
            VendorIndex(
                name="django_outbox_settled",
                fields=["status", "published_at"],
                where=~Q(status="pending"),
                mysql_fields=["status", "published_at"],
            ),
            # Lists dead and discarded messages by id, because they have no published_at. MySQL and
            # MariaDB do not need this index, because the previous one includes the id there.
            VendorIndex(
                name="django_outbox_set_aside",
                fields=["status", "published_at", "id"],
                where=Q(status__in=["dead", "discarded"]),
                mysql_fields=[],
            ),
            # The next two indexes find the messages of one aggregate or one request. They exclude
            # pending rows, so that neither an enqueue nor a claim has to update them.
            VendorIndex(
                name="django_outbox_aggregate",
                fields=["aggregate_id", "id"],
                where=~Q(status="pending") & ~Q(aggregate_id=""),
                mysql_fields=["aggregate_id", "id"],
            ),
            VendorIndex(
                name="django_outbox_correlation",
                fields=["correlation_id", "id"],
                where=~Q(status="pending") & ~Q(correlation_id=""),
                mysql_fields=["correlation_id", "id"],
            ),
        ]
        constraints = [
            models.CheckConstraint(
                name="django_outbox_status", condition=Q(status__in=[s.value for s in Status])
            ),
            models.CheckConstraint(
                name="django_outbox_lease_pair",
                condition=Q(lease_token=None, lease_expires_at=None)
                | Q(lease_token__isnull=False, lease_expires_at__isnull=False, status="pending"),
            ),
            models.CheckConstraint(
                name="django_outbox_message_id", condition=~Q(message_id=_NIL_UUID)
            ),
            models.CheckConstraint(
                name="django_outbox_published_at",
                condition=Q(status="published", published_at__isnull=False)
                | (~Q(status="published") & Q(published_at=None)),
            ),
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


class MessageKeyQuerySet(models.QuerySet["MessageKey"]):
    """Queries for the stored ``Replace`` and ``Unique`` keys of messages."""

    def unused(self) -> MessageKeyQuerySet:
        """Return the keys that were last used over a day ago and whose message no longer exists."""
        messages = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        # The age protects a key that is reused while the query runs: its new message is not in the
        # query's snapshot.
        old = self.filter(used_at__lt=DatabaseNow() - timedelta(days=1))
        return old.filter(~models.Exists(messages))


class MessageKey(models.Model):
    """Links the name of a ``Replace`` or ``Unique`` key to the latest message enqueued with it.

    Only a keyed hash of the name is stored.
    """

    # The primary key, because an upsert on another unique index locks gaps on MySQL.
    digest = models.CharField(_("digest of the key"), max_length=32, primary_key=True)
    message_id = models.UUIDField(_("message id"), null=True)
    # When the first of the messages that replaced each other was enqueued. max_wait starts then.
    waiting_since = models.DateTimeField(_("waiting since"))
    used_at = models.DateTimeField(_("used at"))

    objects = MessageKeyQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("message key")
        verbose_name_plural = _("message keys")

    def __str__(self) -> str:
        return self.digest


class CapturedMessage(models.Model):
    """A copy of a message for Debezium, used if the database cannot filter its change log by row.

    The table is always empty. Each row is deleted in the transaction that inserts it, so it appears
    only in the database's change log, which Debezium reads.
    """

    id = models.BigIntegerField(primary_key=True)
    message_id = models.CharField(max_length=36)
    topic = models.CharField(max_length=255)
    schema_version = models.PositiveSmallIntegerField()
    aggregate_type = UnicodeTextField()
    aggregate_id = UnicodeTextField()
    sequence = models.BigIntegerField(null=True)
    payload = UnicodeTextField()
    headers = UnicodeTextField()
    correlation_id = models.CharField(max_length=255)
    causation_id = models.CharField(max_length=255)
    created_at = models.CharField(max_length=32)

    class Meta:
        verbose_name = _("captured message")
        verbose_name_plural = _("captured messages")

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


# The database as a transport: who receives messages, and the state of each message at each receiver.


class DestinationKind(models.TextChoices):
    """The kinds of destinations that the core app creates. Other apps add kinds, such as webhooks."""

    CONSUMER = "consumer", _("consumer")
    PUBLISHER = "publisher", _("publisher")


class Destination(models.Model):
    """A receiver of deliveries: a consumer, a publisher or a webhook endpoint.

    A consumer's row stays when the consumer is removed from the code, until an operator removes it.
    """

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(_("kind"), max_length=20, default=DestinationKind.CONSUMER.value)
    name = ExactCharField(_("name"), max_length=100)
    # Workers only add patterns, so that an older worker cannot undo what a newer one has stored.
    patterns = models.JSONField(_("topic patterns"), default=list, blank=True)
    # No delivery of this destination is claimed before this time.
    not_before = models.DateTimeField(_("not before"), null=True, blank=True)
    # For a webhook endpoint, which one process at a time serves: when to look at its deliveries next (NULL if
    # none is pending), and that process's lease.
    due_at = models.DateTimeField(_("due at"), null=True, editable=False, db_index=True)
    lease_token = models.UUIDField(_("lease token"), null=True, editable=False)
    lease_expires_at = models.DateTimeField(_("lease ends at"), null=True, editable=False)
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("destination")
        verbose_name_plural = _("destinations")
        constraints = [
            models.UniqueConstraint(name="django_outbox_destination_name", fields=["kind", "name"])
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


class DeliveryStatus(models.TextChoices):
    """The state of a delivery.

    Change it only through ``django_outbox.deliveries.lifecycle``, which keeps the deliveries of each
    aggregate in order.
    """

    PENDING = "pending", _("pending")
    """Due, backing off, or claimed by a worker."""
    BLOCKED = "blocked", _("blocked")
    """Waits for an earlier delivery of the same aggregate to the same destination."""
    DONE = "done", _("done")
    DEAD = "dead", _("dead")
    DISCARDED = "discarded", _("discarded")


class DeliveryQuerySet(models.QuerySet["Delivery"]):
    """Deliveries by their state, according to the database's clock."""

    def open(self) -> DeliveryQuerySet:
        """Return the deliveries that have yet to be handled: pending or blocked."""
        return self.filter(status__in=[DeliveryStatus.PENDING, DeliveryStatus.BLOCKED])

    def not_leased(self) -> DeliveryQuerySet:
        """Return the deliveries that no worker holds."""
        return self.filter(Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow()))

    def due(self) -> DeliveryQuerySet:
        """Return the pending deliveries whose due time has come and that have no active lease.

        Pauses and the destination's ``not_before`` time are not checked.
        """
        pending = self.filter(status=DeliveryStatus.PENDING)
        return pending.not_leased().filter(available_at__lte=DatabaseNow())

    def running(self) -> DeliveryQuerySet:
        """Return the deliveries whose handler has started and whose lease is live."""
        return self.open().filter(is_running=True, lease_expires_at__gt=DatabaseNow())

    def blocked(self) -> DeliveryQuerySet:
        """Return the deliveries that wait for an earlier one of their aggregate."""
        return self.filter(status=DeliveryStatus.BLOCKED)

    def done(self) -> DeliveryQuerySet:
        """Return the deliveries that were handled."""
        return self.filter(status=DeliveryStatus.DONE)

    def dead(self) -> DeliveryQuerySet:
        """Return the deliveries that were rejected or have used up their attempts."""
        return self.filter(status=DeliveryStatus.DEAD)

    def discarded(self) -> DeliveryQuerySet:
        """Return the deliveries that were discarded or cancelled."""
        return self.filter(status=DeliveryStatus.DISCARDED)


class Delivery(models.Model):
    """The state of one message at one destination. The payload stays in the outbox."""

    id = models.BigAutoField(primary_key=True)
    # The fan-out locks the destination's row, which does the work of a constraint once per batch.
    destination = models.ForeignKey(
        Destination,
        on_delete=models.CASCADE,
        db_constraint=False,
        db_index=False,
        related_name="deliveries",
        verbose_name=_("destination"),
    )
    # Not a foreign key, because the outbox table may be partitioned.
    message_id = models.UUIDField(_("message id"))
    topic = models.CharField(_("topic"), max_length=255)
    size = models.PositiveIntegerField(_("size in bytes"), default=0, db_default=0)
    # For Django tasks: the queue, and the negated priority.
    queue = ExactCharField(_("task queue"), max_length=100, blank=True, db_default="")
    niceness = models.SmallIntegerField(_("niceness"), default=0, db_default=0)
    status = models.CharField(
        _("status"),
        max_length=10,
        choices=DeliveryStatus,
        default=DeliveryStatus.PENDING,
        db_default=DeliveryStatus.PENDING,
    )
    available_at = models.DateTimeField(_("due at"), db_default=DatabaseNow())
    # An attempt is counted when its handler starts, not when the delivery is claimed.
    attempts = models.PositiveSmallIntegerField(_("attempts"), default=0, db_default=0)
    last_error = UnicodeTextField(_("last error"), blank=True, default="", db_default="")
    # A value of causes.Cause.
    last_cause = models.CharField(
        _("cause"), max_length=CAUSE_LENGTH, blank=True, default="", db_default=""
    )

    # A hash of the aggregate, or NULL if the delivery is unordered.
    ordering_key = models.BigIntegerField(_("ordering key"), null=True, blank=True)
    blocks_when_dead = models.BooleanField(_("blocks when dead"), default=False, db_default=False)
    # Set by a change of status that may let another delivery with this ordering key proceed.
    may_unblock = models.BooleanField(_("may unblock"), default=False, db_default=False)

    lease_token = models.UUIDField(_("lease token"), null=True, blank=True, editable=False)
    lease_expires_at = models.DateTimeField(
        _("lease ends at"), null=True, blank=True, editable=False
    )
    leased_by = models.CharField(_("worker"), max_length=100, blank=True, db_default="")
    # Committed before the handler is called, and cleared with the result.
    is_running = models.BooleanField(_("running"), default=False, db_default=False)
    # The last attempt has no result, because its worker died or lost the lease.
    was_interrupted = models.BooleanField(_("interrupted"), default=False, db_default=False)
    # When an operator asked to stop the handler. No further attempt starts while this is set.
    stop_requested_at = models.DateTimeField(
        _("stop requested at"), null=True, blank=True, editable=False
    )

    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # The start of the first attempt. NULL means that the delivery was never attempted.
    started_at = models.DateTimeField(_("started at"), null=True, blank=True)
    last_attempted_at = models.DateTimeField(_("last attempted at"), null=True, blank=True)
    # When it became done, dead or discarded.
    finished_at = models.DateTimeField(_("finished at"), null=True, blank=True)
    # For a publisher: when it first reported the message as unroutable, since the last requeue.
    unroutable_since = models.DateTimeField(
        _("unroutable since"), null=True, blank=True, editable=False
    )

    objects = DeliveryQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("delivery")
        verbose_name_plural = _("deliveries")
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_delivery_once", fields=["message_id", "destination"]
            )
        ]
        indexes = [
            # Claims read one destination, queue and priority at a time.
            VendorIndex(
                name="django_outbox_delivery_due",
                fields=["destination", "queue", "niceness", "available_at", "id"],
                where=Q(status="pending"),
                mysql_fields=["status", "destination", "queue", "niceness", "available_at", "id"],
            ),
            # The deliveries of one aggregate. SQLite would not use the index if the condition had IN.
            VendorIndex(
                name="django_outbox_delivery_order",
                fields=["destination", "ordering_key", "status", "id"],
                where=Q(ordering_key__isnull=False)
                & (Q(status="pending") | Q(status="blocked") | Q(status="dead")),
                mysql_fields=["destination", "ordering_key", "status", "id"],
            ),
            VendorIndex(
                name="django_outbox_delivery_unblock",
                fields=["destination", "id"],
                where=Q(may_unblock=True),
                mysql_fields=["may_unblock", "destination", "id"],
            ),
            # The dead letters of one destination.
            VendorIndex(
                name="django_outbox_delivery_dead",
                fields=["destination", "id"],
                where=Q(status="dead"),
                mysql_fields=["destination", "status", "id"],
            ),
            # Pruning.
            VendorIndex(
                name="django_outbox_delivery_ended",
                fields=["status", "finished_at"],
                where=~Q(status="pending"),
                mysql_fields=["status", "finished_at"],
            ),
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


# The inbox: processed messages, the latest sequence of each aggregate, external requests, and the
# responses to idempotent HTTP requests.


class ProcessedMessageQuerySet(models.QuerySet["ProcessedMessage"]):
    """Filters for inbox rows. Times are compared with the database's clock."""

    def older_than(self, age: timedelta) -> ProcessedMessageQuerySet:
        """Return the rows that were processed more than ``age`` ago."""
        return self.filter(processed_at__lt=DatabaseNow() - age)


class ProcessedMessage(models.Model):
    """Records that a consumer has processed a message. It commits with the handler's changes."""

    id = models.BigAutoField(primary_key=True)
    consumer = ExactCharField(_("consumer"), max_length=100)
    message_id = models.UUIDField(_("message id"))
    topic = models.CharField(_("topic"), max_length=255, blank=True, db_default="")
    aggregate_type = ExactCharField(_("aggregate type"), max_length=100, blank=True, db_default="")
    aggregate_id = ExactCharField(_("aggregate id"), max_length=255, blank=True, db_default="")
    sequence = models.BigIntegerField(_("sequence"), null=True, blank=True)
    processed_at = models.DateTimeField(_("processed at"), db_default=DatabaseNow(), db_index=True)

    objects = ProcessedMessageQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("processed message")
        verbose_name_plural = _("processed messages")
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_processed_once", fields=["consumer", "message_id"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.consumer} {self.message_id}"


class AggregateCursor(models.Model):
    """The highest sequence that a consumer has applied for an aggregate. It is never pruned."""

    id = models.BigAutoField(primary_key=True)
    consumer = ExactCharField(_("consumer"), max_length=100)
    aggregate_type = ExactCharField(_("aggregate type"), max_length=100)
    aggregate_id = ExactCharField(_("aggregate id"), max_length=255)
    sequence = models.BigIntegerField(_("sequence"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("aggregate cursor")
        verbose_name_plural = _("aggregate cursors")
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_cursor", fields=["consumer", "aggregate_type", "aggregate_id"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.consumer} {self.aggregate_type} {self.sequence}"


class CallState(models.TextChoices):
    """The state of a request to an external system."""

    RESERVED = "reserved", _("reserved")
    """The request may be in progress. If the lease expires in this state, the outcome is unknown."""
    SUCCEEDED = "succeeded", _("succeeded")
    """The request succeeded, and its result is stored."""
    FAILED = "failed", _("failed")
    """The request certainly had no effect. It is made again when the message is redelivered."""
    UNKNOWN = "unknown", _("unknown")
    """It is unknown whether the request had an effect. The handler's ``look_up`` must find out."""


class ExternalCallQuerySet(models.QuerySet["ExternalCall"]):
    """Filters for external requests. Times are compared with the database's clock."""

    def unresolved(self) -> ExternalCallQuerySet:
        """Return the requests that are no longer in progress and whose outcome is unknown."""
        abandoned = Q(state=CallState.RESERVED, lease_expires_at__lte=DatabaseNow())
        return self.filter(abandoned | Q(state=CallState.UNKNOWN))

    def older_than(self, age: timedelta) -> ExternalCallQuerySet:
        """Return the requests that succeeded or failed more than ``age`` ago."""
        settled = [CallState.SUCCEEDED, CallState.FAILED]
        return self.filter(state__in=settled, updated_at__lt=DatabaseNow() - age)


class ExternalCall(models.Model):
    """A handler's request to an external system. The row is committed before the request is made."""

    id = models.BigAutoField(primary_key=True)
    consumer = ExactCharField(_("consumer"), max_length=100)
    message_id = models.UUIDField(_("message id"))
    name = ExactCharField(_("call"), max_length=100, blank=True, db_default="")
    state = models.CharField(_("state"), max_length=10, choices=CallState)
    attempts = models.PositiveSmallIntegerField(_("attempts"), default=0, db_default=0)
    lease_token = models.UUIDField(_("lease token"), null=True, editable=False)
    lease_expires_at = models.DateTimeField(_("lease ends at"), null=True, editable=False)
    outcome = models.JSONField(_("outcome"), null=True, encoder=DjangoJSONEncoder)
    last_error = models.CharField(_("last error"), max_length=255, blank=True, db_default="")
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    updated_at = models.DateTimeField(_("updated at"), db_default=DatabaseNow())

    objects = ExternalCallQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("external call")
        verbose_name_plural = _("external calls")
        permissions = [("resolve_externalcall", "Can record the outcome of external calls")]
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_call_once", fields=["consumer", "message_id", "name"]
            ),
            models.CheckConstraint(
                name="django_outbox_call_state",
                condition=Q(state__in=[state.value for state in CallState]),
            ),
        ]
        indexes = [models.Index(name="django_outbox_call_age", fields=["state", "updated_at"])]

    def __str__(self) -> str:
        return f"{self.consumer} {self.message_id} {self.name}".rstrip()


class StoredResponseQuerySet(models.QuerySet["StoredResponse"]):
    """Filters for stored responses. Times are compared with the database's clock."""

    def expired(self) -> StoredResponseQuerySet:
        """Return the responses that have expired and whose request is not being handled."""
        free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
        return self.filter(free, expires_at__lte=DatabaseNow())


class StoredResponse(models.Model):
    """The response to an idempotent HTTP request. Only a hash of the idempotency key is stored.

    A row without a status code is a reservation: the request counts as in progress until the lease
    ends. The body and the headers may contain personal data. With ``SEAL_RESPONSES``, both are
    stored encrypted in ``headers``. Pruning deletes the row after it has expired.
    """

    id = models.BigAutoField(primary_key=True)
    key_digest = models.CharField(_("digest of the key"), max_length=64, unique=True)
    fingerprint = models.CharField(_("digest of the request"), max_length=64)
    method = models.CharField(_("method"), max_length=10)
    lease_token = models.UUIDField(_("lease token"), null=True, editable=False)
    lease_expires_at = models.DateTimeField(_("lease ends at"), null=True, editable=False)
    status_code = models.PositiveSmallIntegerField(_("status"), null=True)
    headers = models.JSONField(_("headers"), default=dict)
    body = models.BinaryField(_("body"), null=True)
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    expires_at = models.DateTimeField(_("expires at"), db_index=True)

    objects = StoredResponseQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("stored response")
        verbose_name_plural = _("stored responses")

    def __str__(self) -> str:
        return f"{self.method} {self.status_code or '…'}"


# The failures of handlers. See consumers/failures.py.


class FailureOutcome(models.TextChoices):
    """What a worker decided to do with a message after a failed attempt."""

    RETRYING = "retrying", _("retrying")
    POSTPONED = "postponed", _("postponed")
    DEAD = "dead", _("dead")


class StoredFailure(models.Model):
    """The latest failed attempt of one consumer for one message. It is stored in the inbox's database."""

    id = models.BigAutoField(primary_key=True)
    # If tenants share the table, this is derived from the message's id and the tenant.
    message_id = models.UUIDField(_("message id"))
    consumer = ExactCharField(_("consumer"), max_length=100, blank=True)
    attempt = models.IntegerField(_("attempt"))
    failed_at = models.DateTimeField(_("failed at"), db_index=True)
    # It is empty if a relay made the attempt, because the outbox row then has the outcome.
    outcome = models.CharField(_("outcome"), max_length=10, choices=FailureOutcome, blank=True)
    delay = models.FloatField(_("seconds until the next attempt"), null=True, blank=True)
    reason = UnicodeTextField(_("reason"), blank=True)
    cause = models.CharField(_("cause"), max_length=CAUSE_LENGTH, blank=True)
    exception = UnicodeTextField(_("exception"), blank=True)
    location = UnicodeTextField(_("file and line"), blank=True)
    # {"$encrypted": <JWE>}, or {"text": …} in a project that has no keyring and shows error details.
    traceback = models.JSONField(_("traceback"), null=True, blank=True)
    # How often the handler has lost its database connection since the message was last dead-lettered.
    lost_connections = models.IntegerField(_("lost connections"), null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        verbose_name = _("stored failure")
        verbose_name_plural = _("stored failures")
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_failure_once", fields=["message_id", "consumer"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.consumer} {self.message_id}"


# The results of Django tasks.


class TaskRunQuerySet(models.QuerySet["TaskRun"]):
    """Filters for task runs. Times are compared with the database's clock."""

    def older_than(self, age: timedelta) -> TaskRunQuerySet:
        """Return the runs last attempted more than ``age`` ago whose outbox message no longer exists."""
        messages = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        return self.filter(~models.Exists(messages), last_attempted_at__lt=DatabaseNow() - age)


class TaskRun(models.Model):
    """The attempts and the result of a Django task. The task's arguments are in its message."""

    id = models.BigAutoField(primary_key=True)
    message_id = models.UUIDField(_("message id"), unique=True)
    # A value of TaskResultStatus, which exists in Django 6.0 and later.
    status = models.CharField(_("status"), max_length=10)
    started_at = models.DateTimeField(_("started at"))
    last_attempted_at = models.DateTimeField(_("last attempted at"), db_index=True)
    finished_at = models.DateTimeField(_("finished at"), null=True)
    worker_ids = models.JSONField(_("workers"), default=list)
    errors = models.JSONField(_("errors"), default=list)
    return_value = ExactJSONField(_("return value"), null=True)

    objects = TaskRunQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("task run")
        verbose_name_plural = _("task runs")

    def __str__(self) -> str:
        return f"{self.message_id} {self.status}"


# Running relays. Each relay updates its row every few seconds.

#: A relay counts as gone after this long without a heartbeat. This is six heartbeat intervals.
SILENCE = timedelta(seconds=60)
#: How long the row of a relay is kept after its last heartbeat.
REMEMBERED = timedelta(days=1)
#: The name of the one row that all runs of the relay task share.
BEAT_RELAY = "Celery beat"
_ALIVE = models.Q(stopped_at=None, seen_at__gt=DatabaseNow() - SILENCE)


class DeadLetterStatus(models.TextChoices):
    """The status of a dead letter that was moved from a broker to the database."""

    DEAD = "dead", _("dead")
    REQUEUED = "requeued", _("requeued")
    DISCARDED = "discarded", _("discarded")


class StoredDeadLetter(models.Model):
    """A message that was moved from a broker's dead-letter queue to the database.

    After a requeue or a discard, the row stays without its content until it is pruned.
    """

    id = models.BigAutoField(primary_key=True)
    # Identifies the broker's message, so that a redelivery adds no row.
    fingerprint = ExactCharField(max_length=64)
    # The broker's alias and its dead-letter queue, as "alias:queue".
    queue = ExactCharField(_("dead-letter queue"), max_length=400)
    original_queue = UnicodeTextField(_("queue"), blank=True)
    message_id = models.UUIDField(_("message id"), db_index=True)
    topic = ExactCharField(_("topic"), max_length=255, blank=True)
    reason = UnicodeTextField(_("reason"), blank=True)
    cause = models.CharField(_("cause"), max_length=CAUSE_LENGTH, blank=True)
    status = models.CharField(
        _("status"), max_length=10, choices=DeadLetterStatus, default=DeadLetterStatus.DEAD
    )
    # The message's bytes in Base64, or {"$encrypted": <JWE>} of the same.
    content = models.JSONField(null=True, blank=True)
    # How often the broker has delivered it. A requeue marks the row only if this has not changed.
    arrivals = models.IntegerField(default=1)
    dead_at = models.DateTimeField(_("dead-lettered at"))
    # When the row got its status. The retention period starts then.
    changed_at = models.DateTimeField(_("changed at"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        verbose_name = _("stored dead letter")
        verbose_name_plural = _("stored dead letters")
        constraints = [
            models.UniqueConstraint(name="django_outbox_letter_once", fields=["fingerprint"])
        ]
        indexes = [
            models.Index(name="django_outbox_letter_queue", fields=["status", "queue", "id"]),
            models.Index(name="django_outbox_letter_changed", fields=["status", "changed_at"]),
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


def _relay_is_alive() -> Q:
    # The relay task is silent between its runs, and ALERT_LAG is how long a message may wait for one.
    since = DatabaseNow() - (SILENCE + outbox_settings().alert_lag)
    return _ALIVE | Q(name__startswith=BEAT_RELAY, seen_at__gt=since)


class RelayProcessQuerySet(models.QuerySet["RelayProcess"]):
    """Filters for relay processes. Times are compared with the database's clock."""

    def alive(self) -> RelayProcessQuerySet:
        """Return the relays that have sent a heartbeat in the last minute and have not stopped."""
        return self.filter(_relay_is_alive())

    def with_is_alive(self) -> models.QuerySet[Any]:
        """Annotate each relay with ``is_alive``.

        It is true if the relay has sent a heartbeat in the last minute and has not stopped.
        """
        return self.annotate(
            is_alive=models.Case(
                models.When(_relay_is_alive(), then=True),
                default=False,
                output_field=models.BooleanField(),
            )
        )

    def without(self, feature: str) -> RelayProcessQuerySet:
        """Return the running relays whose code is too old to have this feature, such as "deliveries"."""
        return self.alive().exclude(features__contains=feature)

    def forgotten(self) -> RelayProcessQuerySet:
        """Return the relays that have sent no heartbeat for a day. Pruning deletes them."""
        return self.filter(seen_at__lt=DatabaseNow() - REMEMBERED)


class RelayProcess(models.Model):
    """One relay process. Its counters cover the time since ``started_at``."""

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(_("name"), max_length=100, unique=True)
    started_at = models.DateTimeField(_("started at"), db_default=DatabaseNow())
    seen_at = models.DateTimeField(_("seen at"), db_default=DatabaseNow())
    stopped_at = models.DateTimeField(_("stopped at"), null=True, blank=True)
    version = models.CharField(_("version"), max_length=32, blank=True, db_default="")
    # What the relay's code can do, as words with spaces between them. Older relays leave it empty.
    features = models.CharField(_("features"), max_length=255, blank=True, db_default="")
    topics = models.TextField(_("topics"), blank=True, default="", db_default="")
    published = models.BigIntegerField(_("published"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed attempts"), default=0, db_default=0)
    dead = models.BigIntegerField(_("dead"), default=0, db_default=0)
    lost = models.BigIntegerField(_("leases lost"), default=0, db_default=0)
    breakers = models.JSONField(
        _("open breakers"), default=dict, db_default={}, blank=True, encoder=DjangoJSONEncoder
    )
    # The result of the last check of each publisher's broker: "" if it answered, or else the reason.
    probes = models.JSONField(_("broker checks"), null=True, blank=True)
    # The name and timing of each schedule that the relay's code declares.
    schedules = models.JSONField(_("schedules"), null=True, blank=True)

    objects = RelayProcessQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("relay")
        verbose_name_plural = _("relays")

    def __str__(self) -> str:
        return self.name


# Pauses. See operations/pauses/__init__.py.


class PauseKind(models.TextChoices):
    """What a pause applies to."""

    TOPIC = "topic", _("topic")
    CONSUMER = "consumer", _("consumer")
    QUEUE = "queue", _("queue")


_PAUSE_IS_ACTIVE = Q(ends_at=None) | Q(ends_at__gt=DatabaseNow())


class PauseQuerySet(models.QuerySet["Pause"]):
    """Filters for pauses. Times are compared with the database's clock."""

    def active(self) -> PauseQuerySet:
        """Return the pauses that have not ended."""
        return self.filter(_PAUSE_IS_ACTIVE)

    def with_is_active(self) -> models.QuerySet[Any]:
        """Annotate each pause with ``is_active``."""
        active = models.When(_PAUSE_IS_ACTIVE, then=True)
        return self.annotate(
            is_active=models.Case(active, default=False, output_field=models.BooleanField())
        )


class Pause(models.Model):
    """An operator's order to stop work on a topic, a consumer or a queue.

    Use ``pause()`` and ``resume()`` instead of creating or deleting rows. After a pause has ended,
    its row may still be needed until the relays have made the paused messages due again.
    """

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(_("kind"), max_length=20, choices=PauseKind)
    name = ExactCharField(_("name"), max_length=255)
    # The patterns of the topics that relays hold back, with spaces between them. A consumer has some only if it
    # runs inside the relay.
    topics = UnicodeTextField(_("topics"), blank=True, default="")
    paused_by = UnicodeTextField(_("paused by"))
    reason = UnicodeTextField(_("reason"))
    paused_at = models.DateTimeField(_("paused at"), db_default=DatabaseNow())
    ends_at = models.DateTimeField(_("ends at"), null=True, blank=True)

    objects = PauseQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("pause")
        verbose_name_plural = _("pauses")
        default_permissions = ("view",)
        permissions = [("operate_pause", "Can pause and resume topics, consumers and queues")]

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


# Recurring tasks and events. See schedules/store.py. The times that decide whether an occurrence is
# enqueued are seconds since the Unix epoch, because without USE_TZ a loaded datetime can be ambiguous.


class Schedule(models.Model):
    """The state of a schedule that the code declares. It has no arguments, and is never pruned."""

    id = models.BigAutoField(primary_key=True)
    name = ExactCharField(_("name"), max_length=100)
    # Empty in the main row, which alone has the pause and the last error.
    tenant = ExactCharField(_("tenant"), max_length=255, blank=True)
    # No occurrence up to this time will be enqueued any more.
    handled_until = models.BigIntegerField(default=0)
    last_run_at = models.DateTimeField(_("last run"), null=True, blank=True)
    last_message_id = models.UUIDField(null=True, blank=True)
    # When an occurrence was last skipped, if none has been enqueued since.
    skipped_at = models.DateTimeField(null=True, blank=True)
    failed_at = models.DateTimeField(null=True, blank=True)
    last_error = UnicodeTextField(_("last error"), blank=True, default="")
    paused_at = models.DateTimeField(_("paused at"), null=True, blank=True)
    paused_by = UnicodeTextField(_("paused by"), blank=True, default="")
    reason = UnicodeTextField(_("reason"), blank=True, default="")
    # Chosen by the form for "Run now", so that posting it twice enqueues once.
    run_key = models.UUIDField(null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        default_permissions = ("view",)
        permissions = [("operate_schedule", "Can run, pause and resume schedules")]
        constraints = [
            models.UniqueConstraint(name="django_outbox_schedule_once", fields=["name", "tenant"])
        ]

    def __str__(self) -> str:
        return self.name


class ScheduleTiming(models.Model):
    """The progress of one cron expression or interval. In a deployment, a schedule can have two."""

    id = models.BigAutoField(primary_key=True)
    name = ExactCharField(_("name"), max_length=100)
    timing = ExactCharField(max_length=255)
    next_due = models.BigIntegerField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(name="django_outbox_timing_once", fields=["name", "timing"])
        ]

    def __str__(self) -> str:
        return f"{self.name} {self.timing}"


# Running consumer processes. See consumers/heartbeat.py.

#: A consumer process counts as gone after this long without a heartbeat. This is three heartbeat intervals.
CONSUMER_SILENCE = timedelta(seconds=30)


class ConsumerProcessQuerySet(models.QuerySet["ConsumerProcess"]):
    """Filters for consumer processes. Times are compared with the database's clock."""

    def with_is_alive(self) -> models.QuerySet[Any]:
        """Annotate each process with ``is_alive``.

        It is true if the process has sent a heartbeat in the last 30 seconds and has not stopped.
        """
        alive = models.When(
            stopped_at=None, seen_at__gt=DatabaseNow() - CONSUMER_SILENCE, then=True
        )
        return self.annotate(
            is_alive=models.Case(alive, default=False, output_field=models.BooleanField())
        )

    def forgotten(self) -> ConsumerProcessQuerySet:
        """Return the processes that have sent no heartbeat for a day. Pruning deletes them."""
        return self.filter(seen_at__lt=DatabaseNow() - REMEMBERED)


class ConsumerProcess(models.Model):
    """One process that runs consumers, such as ``outbox_consume`` or a Celery worker.

    Its counters cover the time since ``started_at``. If ``seen_at``, the time of its last
    heartbeat, is old and ``stopped_at`` is empty, the process was killed or cannot reach the
    database.
    """

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(_("name"), max_length=100, unique=True)
    started_at = models.DateTimeField(_("started at"), db_default=DatabaseNow())
    seen_at = models.DateTimeField(_("seen at"), db_default=DatabaseNow())
    stopped_at = models.DateTimeField(_("stopped at"), null=True, blank=True)
    version = models.CharField(_("version"), max_length=32, blank=True, db_default="")
    is_connected = models.BooleanField(_("connected"), default=False, db_default=False)
    # Why the process is not connected, or which exception ended it.
    problem = UnicodeTextField(_("problem"), blank=True, default="", db_default="")
    handled = models.BigIntegerField(_("handled"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed attempts"), default=0, db_default=0)
    # One object for each queue and consumer, with the fields of consumers.activity.Report.
    reports = models.JSONField(_("consumes"), default=list, blank=True)

    objects = ConsumerProcessQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("consumer process")
        verbose_name_plural = _("consumer processes")

    def __str__(self) -> str:
        return self.name


class HistoryInterval(models.Model):
    """The figures of one minute or quarter of an hour, for the admin's charts. See history/table.py."""

    slot = models.CharField(max_length=20, primary_key=True)
    # The first minute of the interval that the row currently holds, counted from 1970.
    start = models.BigIntegerField()
    version = models.BigIntegerField(default=0)
    # Whether a process has begun to measure the backlogs in this interval.
    is_measured = models.BooleanField(default=False)
    # Both map a Series.key to a list with the fields of Figures.
    totals = models.JSONField(default=dict)
    series = models.JSONField(default=dict)
    # Pairs of a process and the number of its last batch that was added.
    writers = models.JSONField(default=list)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("history interval")
        verbose_name_plural = _("history intervals")
        default_permissions = ()

    def __str__(self) -> str:
        return self.slot


# What operators have done. See operations/audit.py.


class AuditOrigin(models.TextChoices):
    """Where an operator started an action."""

    ADMIN = "admin", _("admin")
    COMMAND = "command", _("command")
    PYTHON = "python", _("code")


class AuditOutcome(models.TextChoices):
    """How an operator's action ended."""

    UNFINISHED = "unfinished", _("unfinished")
    DONE = "done", _("done")
    PARTIAL = "partial", _("partly done")
    CANCELLED = "cancelled", _("cancelled")
    FAILED = "failed", _("failed")


class AuditEntry(models.Model):
    """One action of an operator. The row is written before the action starts and updated afterwards."""

    id = models.BigAutoField(primary_key=True)
    # The confirmation form chooses the key, so that posting the form twice starts only one action.
    key = models.UUIDField(unique=True, default=uuid4, editable=False)
    # The active tenant, if tenants share this table.
    tenant = ExactCharField(_("tenant"), max_length=255, blank=True)
    origin = models.CharField(_("origin"), max_length=10, choices=AuditOrigin)
    actor = UnicodeTextField(_("who"), blank=True)
    user_id = ExactCharField(_("user id"), max_length=255, blank=True)
    action = models.CharField(_("action"), max_length=50)
    selection = UnicodeTextField(_("selection"), blank=True)
    reason = UnicodeTextField(_("reason"), blank=True)
    count = models.BigIntegerField(_("count"), default=0)
    skipped = models.BigIntegerField(_("skipped"), default=0)
    outcome = models.CharField(
        _("outcome"), max_length=10, choices=AuditOutcome, default=AuditOutcome.UNFINISHED
    )
    details = UnicodeTextField(_("details"), blank=True)
    started_at = models.DateTimeField(_("started at"))
    updated_at = models.DateTimeField(_("updated at"))
    # What a bulk action in the admin has left to do, and until when a request is working on it.
    # See operations/bulk.py.
    plan = models.JSONField(null=True, blank=True, editable=False)
    steps = models.IntegerField(default=0, editable=False)
    busy_until = models.DateTimeField(null=True, blank=True, editable=False)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("audit entry")
        verbose_name_plural = _("audit log")
        default_permissions = ("view",)
        indexes = (models.Index(fields=("updated_at",), name="django_outbox_audit_updated"),)

    def __str__(self) -> str:
        return f"{self.action} #{self.pk}"


class RetiredTenant(models.Model):
    """The name of a tenant that was deleted. A later tenant may have the same name.

    The row is never pruned, because the later tenant's identifiers are derived from it.
    """

    name = ExactCharField(_("name"), max_length=255, primary_key=True)
    # Messages with this name that were enqueued up to this time belong to a deleted tenant.
    retired_at = models.DateTimeField(_("retired at"))
    # How often the name has been retired.
    generation = models.PositiveIntegerField(_("generation"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("retired tenant")
        verbose_name_plural = _("retired tenants")
        default_permissions = ()

    def __str__(self) -> str:
        return self.name
