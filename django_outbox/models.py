"""The tables of the outbox, of the inbox, and of the relays at work."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BooleanField, Expression, Q
from django.db.models.sql.compiler import SQLCompiler
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField, ExactJSONField, UnicodeTextField
from django_outbox.databases.indexes import VendorIndex
from django_outbox.keys import KeyOutcome
from django_outbox.routing import Kind

__all__ = [
    "AggregateCursor",
    "CallState",
    "CapturedMessage",
    "Delivery",
    "DeliveryQuerySet",
    "DeliveryStatus",
    "Destination",
    "DestinationKind",
    "ExternalCall",
    "MessageKey",
    "OutboxMessage",
    "OutboxMessageQuerySet",
    "ProcessedMessage",
    "RelayProcess",
    "RelayProcessQuerySet",
    "Status",
    "StoredResponse",
    "TaskRun",
]

#: Where a database lacks one of these, Django makes no tables: MongoDB, whose app makes collections.
DATABASE_FEATURES = ("supports_expression_defaults",)

# Whether order holds a row back, as a condition for querysets: the claim's own rule.


class IsBlocked(Expression):
    """True for a pending message that waits for an earlier one of its aggregate.

    Only for queries of the outbox's table alone: its columns are named without their table.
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
        """The same for django-mongodb-backend."""
        database: Any = database_for(connection.alias)
        condition = database.blocked_condition().resolve_expression(compiler.query)
        return condition.as_mql(compiler, connection, as_expr=as_expr)


# OutboxMessage: the event as a row, written in the business transaction.

#: As text: of a UUID, Django makes a constraint that MariaDB cannot read, where the driver is mysqlclient.
_NIL_UUID = models.Value(UUID(int=0).hex)


class Status(models.TextChoices):
    """Where a message stands. "In flight" is no status: it follows from the lease."""

    PENDING = "pending", _("pending")
    PUBLISHED = "published", _("published")
    DEAD = "dead", _("dead")
    DISCARDED = "discarded", _("discarded")


class OutboxMessageQuerySet(models.QuerySet["OutboxMessage"]):
    """Rows by what they are now, by the database's clock."""

    def pending(self) -> OutboxMessageQuerySet:
        """Not yet settled: due, scheduled, backing off or in flight."""
        return self.filter(status=Status.PENDING)

    def relayed(self) -> OutboxMessageQuerySet:
        """Of a kind that this project's relays take."""
        return self.filter(kind__in=outbox_settings().routes.kinds)

    def other_kind(self) -> OutboxMessageQuerySet:
        """Pending, under no live lease, and of a kind that this project's relays leave alone."""
        return self.pending().not_leased().exclude(kind__in=outbox_settings().routes.kinds)

    def due(self) -> OutboxMessageQuerySet:
        """Pending, for relays, its time come, and under no live lease."""
        return self.pending().relayed().not_leased().filter(available_at__lte=DatabaseNow())

    def ready(self) -> OutboxMessageQuerySet:
        """Due, and never tried."""
        return self.due().filter(attempts=0)

    def scheduled(self) -> OutboxMessageQuerySet:
        """Pending, for relays, and never tried, its time still to come."""
        return self.pending().relayed().filter(attempts=0, available_at__gt=DatabaseNow())

    def retrying(self) -> OutboxMessageQuerySet:
        """Pending, for relays, and tried before, under no live lease: backing off, or due again."""
        return self.pending().relayed().not_leased().filter(attempts__gt=0)

    def in_flight(self) -> OutboxMessageQuerySet:
        """Under a live lease: a relay is publishing it, or whoever takes rows of its kind has it."""
        # A claim counts its attempt: said once more, it leads to the index of the few busy rows.
        return self.pending().filter(attempts__gt=0, lease_expires_at__gt=DatabaseNow())

    def blocked(self) -> OutboxMessageQuerySet:
        """Pending, due or not, and held back by another message of its aggregate.

        The claim's own rule: one that was never tried waits while any of its aggregate has been; one
        that was, while an earlier one has been; and both while a dead one blocks, where the route
        says ``on_dead="block"``. One that is unroutable holds back its own topic alone. These are among the
        ready, scheduled or retrying ones.
        """
        return self.pending().filter(IsBlocked())

    def not_leased(self) -> OutboxMessageQuerySet:
        """Under no live lease: no relay has it in hand."""
        return self.filter(Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow()))

    def published(self) -> OutboxMessageQuerySet:
        """Taken over by the broker."""
        return self.filter(status=Status.PUBLISHED)

    def dead(self) -> OutboxMessageQuerySet:
        """Given up: attempts exhausted or never publishable."""
        return self.filter(status=Status.DEAD)

    def discarded(self) -> OutboxMessageQuerySet:
        """Set aside by a person."""
        return self.filter(status=Status.DISCARDED)


class OutboxMessage(models.Model):
    """One event, kept until a broker has confirmed it."""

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
    # Of the first attempt that found it so since it was enqueued or requeued. Nobody clears it: what it
    # says of a message that is not pending, or was never tried, means nothing.
    unroutable_since = models.DateTimeField(
        _("unroutable since"), null=True, blank=True, editable=False
    )
    index_tag = models.CharField(
        _("index tag"), max_length=100, blank=True, db_default="", editable=False
    )
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # Without choices, and in no constraint: later versions write kinds that this one does not know.
    kind = models.CharField(
        _("kind"), max_length=20, default=Kind.EVENT.value, db_default=Kind.EVENT.value
    )
    # Of Django's tasks alone: the priority, negated, since MariaDB 10.6 has no descending indexes.
    niceness = models.SmallIntegerField(_("niceness"), null=True, blank=True, editable=False)

    #: Set on the instance that ``enqueue`` returns if it was given a key. This is not a column.
    key_outcome: KeyOutcome | None = None

    objects = OutboxMessageQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("outbox message")
        verbose_name_plural = _("outbox messages")
        # Beside Django's own "view"; nobody is ever asked for "add", "change" or "delete".
        permissions = [
            ("requeue_outboxmessage", "Can requeue messages"),
            ("discard_outboxmessage", "Can discard messages"),
            ("replay_outboxmessage", "Can replay published messages"),
            ("reveal_outboxmessage", "Can reveal personal data in messages"),
        ]
        indexes = [
            # What a claim walks along, in its ORDER BY.
            VendorIndex(
                name="django_outbox_due",
                fields=["available_at", "id"],
                where=Q(status="pending"),
                mysql_fields=["status", "available_at", "id"],
            ),
            # The same for a relay that runs Django's tasks.
            VendorIndex(
                name="django_outbox_tasks",
                fields=["niceness", "available_at", "id"],
                where=Q(status="pending", niceness__isnull=False),
                mysql_fields=["status", "niceness", "available_at", "id"],
            ),
            # The busy set: in flight, backing off, or left behind by a crashed relay.
            VendorIndex(
                name="django_outbox_busy",
                fields=["aggregate_type", "aggregate_id", "id"],
                where=Q(status="pending", attempts__gt=0),
                mysql_fields=["status", "attempts"],
            ),
            # The first of an aggregate that was never tried, for claims that do not read all that is due.
            VendorIndex(
                name="django_outbox_fresh",
                fields=["aggregate_id", "aggregate_type", "available_at"],
                where=Q(status="pending", attempts=0) & ~Q(aggregate_id=""),
                mysql_fields=[],
            ),
            # Support looks for one person's messages, by the keyed tag of one member.
            VendorIndex(
                name="django_outbox_tag",
                fields=["index_tag", "id"],
                where=~Q(index_tag=""),
                mysql_fields=["index_tag", "id"],
            ),
            # Pruning, and the admin's lists of what is settled.
            VendorIndex(
                name="django_outbox_settled",
                fields=["status", "published_at"],
                where=~Q(status="pending"),
                mysql_fields=["status", "published_at"],
            ),
            # What was set aside, the newest first: it has no time, so the id orders it. Published rows
            # are not in it; MySQL and MariaDB have the id in the index above anyway.
            VendorIndex(
                name="django_outbox_set_aside",
                fields=["status", "published_at", "id"],
                where=Q(status__in=["dead", "discarded"]),
                mysql_fields=[],
            ),
            # Support looks for what became of one thing, or of one request. Only settled rows are in
            # them, so that neither an enqueue nor a claim writes to them.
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
    """Queries for message keys."""

    def unused(self) -> MessageKeyQuerySet:
        """Return the keys that can be pruned, because their message no longer exists."""
        messages = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        # The age protects a key that is reused while the query runs: its new message is not in the
        # query's snapshot.
        old = self.filter(used_at__lt=DatabaseNow() - timedelta(days=1))
        return old.filter(~models.Exists(messages))


class MessageKey(models.Model):
    """The latest message that was written with a key. Only a keyed hash of the key is stored."""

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
    """A message as Debezium reads it, on databases whose log cannot be filtered by row.

    The table is always empty: what is written is deleted in the same transaction, and only the log has it.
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
    """The kinds of destinations that this version knows. The column accepts others."""

    CONSUMER = "consumer", _("consumer")
    PUBLISHER = "publisher", _("publisher")


class Destination(models.Model):
    """A receiver of deliveries, such as a consumer. Only an operator removes one."""

    id = models.BigAutoField(primary_key=True)
    kind = models.CharField(_("kind"), max_length=20, default=DestinationKind.CONSUMER.value)
    name = ExactCharField(_("name"), max_length=100)
    # Workers only add patterns, so that an older worker cannot undo what a newer one has stored.
    patterns = models.JSONField(_("topic patterns"), default=list, blank=True)
    # No delivery of this destination is claimed before this time.
    not_before = models.DateTimeField(_("not before"), null=True, blank=True)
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
    """The state of a delivery. Change it through ``django_outbox.deliveries.changes``, which keeps order."""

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
        """Return the deliveries that a worker could claim now, unless their destination has to wait."""
        pending = self.filter(status=DeliveryStatus.PENDING)
        return pending.not_leased().filter(available_at__lte=DatabaseNow())

    def running(self) -> DeliveryQuerySet:
        """Return the deliveries whose handler has started and whose lease is live."""
        return self.filter(
            status=DeliveryStatus.PENDING, is_running=True, lease_expires_at__gt=DatabaseNow()
        )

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

    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # The start of the first attempt. NULL means that the delivery was never attempted.
    started_at = models.DateTimeField(_("started at"), null=True, blank=True)
    last_attempted_at = models.DateTimeField(_("last attempted at"), null=True, blank=True)
    # When it became done, dead or discarded.
    finished_at = models.DateTimeField(_("finished at"), null=True, blank=True)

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
            # Pruning, and lists of dead deliveries.
            VendorIndex(
                name="django_outbox_delivery_ended",
                fields=["status", "finished_at"],
                where=~Q(status="pending"),
                mysql_fields=["status", "finished_at"],
            ),
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


# The inbox: what each consumer has processed, how far each aggregate has come, and what other
# systems and clients were answered.


class ProcessedMessageQuerySet(models.QuerySet["ProcessedMessage"]):
    """Inbox rows by their age, by the database's clock."""

    def older_than(self, age: timedelta) -> ProcessedMessageQuerySet:
        """What may be pruned after a retention of that length."""
        return self.filter(processed_at__lt=DatabaseNow() - age)


class ProcessedMessage(models.Model):
    """One message that one consumer has processed, written in the transaction of the effect."""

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
    """The highest sequence of an aggregate that a consumer has applied. Survives pruning."""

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
    """How far a call to another system has come."""

    RESERVED = "reserved", _("reserved")
    """The key is taken and the call may be under way; after its lease: outcome unknown."""
    SUCCEEDED = "succeeded", _("succeeded")
    """The call took effect and its outcome is stored."""
    FAILED = "failed", _("failed")
    """The call is known to have had no effect; the next delivery makes it again."""
    UNKNOWN = "unknown", _("unknown")
    """Nobody knows whether it took effect: the handler's look_up has to find out."""


class ExternalCallQuerySet(models.QuerySet["ExternalCall"]):
    """Calls by what is known of them, by the database's clock."""

    def unresolved(self) -> ExternalCallQuerySet:
        """Started, and nobody is at work on them any more: their outcome is unknown."""
        abandoned = Q(state=CallState.RESERVED, lease_expires_at__lte=DatabaseNow())
        return self.filter(abandoned | Q(state=CallState.UNKNOWN))

    def older_than(self, age: timedelta) -> ExternalCallQuerySet:
        """What may be pruned after a retention of that length: never one that is unresolved."""
        settled = [CallState.SUCCEEDED, CallState.FAILED]
        return self.filter(state__in=settled, updated_at__lt=DatabaseNow() - age)


class ExternalCall(models.Model):
    """One call to another system because of one message, reserved before it is made."""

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
        permissions = [("resolve_externalcall", "Can say what became of external calls")]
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
    """Stored responses by the database's clock."""

    def expired(self) -> StoredResponseQuerySet:
        """What may be pruned: past its time, and not being made just now."""
        free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
        return self.filter(free, expires_at__lte=DatabaseNow())


class StoredResponse(models.Model):
    """The answer to one idempotent HTTP request. Holds a digest of its key, never the key.

    Without a status it is a reservation: the request is being handled until the lease ends. Body and
    headers are kept as they were sent and may hold personal data; they go when the row expires.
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


# TaskRun: what became of the calls of Django's own tasks.


class TaskRunQuerySet(models.QuerySet["TaskRun"]):
    """Runs by the database's clock."""

    def older_than(self, age: timedelta) -> TaskRunQuerySet:
        """What may be pruned after a retention of that length: never before its message."""
        messages = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        return self.filter(~models.Exists(messages), last_attempted_at__lt=DatabaseNow() - age)


class TaskRun(models.Model):
    """The run of a task that a message calls: its attempts, and its result. The message has the rest."""

    id = models.BigAutoField(primary_key=True)
    message_id = models.UUIDField(_("message id"), unique=True)
    # As Django names them, from 6.0 on.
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


# RelayProcess: which relays are at work, as each of them says every few seconds.

#: A relay that has said nothing for so long is taken to be gone: six times the interval.
SILENCE = timedelta(seconds=60)
#: For so long one that is gone is remembered.
REMEMBERED = timedelta(days=1)
_ALIVE = models.Q(stopped_at=None, seen_at__gt=DatabaseNow() - SILENCE)


class RelayProcessQuerySet(models.QuerySet["RelayProcess"]):
    """Relays by what they are now, by the database's clock."""

    def alive(self) -> RelayProcessQuerySet:
        """Heard of within the last minute, and not stopped."""
        return self.filter(_ALIVE)

    def with_is_alive(self) -> models.QuerySet[Any]:
        """Each with ``is_alive``."""
        return self.annotate(
            is_alive=models.Case(
                models.When(_ALIVE, then=True), default=False, output_field=models.BooleanField()
            )
        )

    def forgotten(self) -> RelayProcessQuerySet:
        """Not heard of for a day: pruning deletes them."""
        return self.filter(seen_at__lt=DatabaseNow() - REMEMBERED)


class RelayProcess(models.Model):
    """One process that publishes. Its sums count from ``started_at``."""

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(_("name"), max_length=100, unique=True)
    started_at = models.DateTimeField(_("started at"), db_default=DatabaseNow())
    seen_at = models.DateTimeField(_("seen at"), db_default=DatabaseNow())
    stopped_at = models.DateTimeField(_("stopped at"), null=True, blank=True)
    version = models.CharField(_("version"), max_length=32, blank=True, db_default="")
    topics = models.TextField(_("topics"), blank=True, default="", db_default="")
    published = models.BigIntegerField(_("published"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed attempts"), default=0, db_default=0)
    dead = models.BigIntegerField(_("dead"), default=0, db_default=0)
    lost = models.BigIntegerField(_("leases lost"), default=0, db_default=0)
    breakers = models.JSONField(
        _("open breakers"), default=dict, db_default={}, blank=True, encoder=DjangoJSONEncoder
    )

    objects = RelayProcessQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("relay")
        verbose_name_plural = _("relays")

    def __str__(self) -> str:
        return self.name
