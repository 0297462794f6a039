"""The outbox, whose rows are written in the same transaction as the business change."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BooleanField, Func, Q
from django.db.models.sql.compiler import SQLCompiler, SQLDeleteCompiler, SQLUpdateCompiler
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import CAUSE_LENGTH
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import (
    MESSAGE_STATUSES,
    ExactCharField,
    ExactJSONField,
    IndexedBooleanField,
    LastAttempt,
    OptionalExactCharField,
    OptionalTextField,
    Status,
    UnicodeTextField,
    with_reason,
)
from django_outbox.databases.indexes import JSONListIndex, VendorIndex
from django_outbox.databases.parking import IS_DUE, IS_DUE_LATER
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.messages.routing import DURABLE_TASKS, Kind
from django_outbox.models.features import DATABASE_FEATURES

if TYPE_CHECKING:
    from django_outbox.keys import KeyOutcome


class IsBlocked(Func):
    """A condition that is true if a pending message waits for an earlier one of its aggregate.

    Use it only in queries without joins, because its SQL does not qualify column names with the
    table.
    """

    conditional = True

    def __init__(self) -> None:
        super().__init__("id", output_field=BooleanField())

    def as_sql(  # type: ignore[override]  # It has no template to fill.
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper
    ) -> tuple[str, tuple[Any, ...]]:
        if isinstance(compiler, SQLUpdateCompiler | SQLDeleteCompiler):
            # MySQL refuses a lookup in the table that the statement changes.
            return database_for(connection.alias).blocked(None)
        # In a subquery, Django gives the table an alias.
        column, _params = compiler.compile(self.get_source_expressions()[0])
        row, _dot, _name = column.rpartition(".")
        return database_for(connection.alias).blocked(row)

    def as_mql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, as_expr: bool = False
    ) -> Any:
        """Return the same condition for django-mongodb-backend."""
        database: Any = database_for(connection.alias)
        condition = database.blocked_condition().resolve_expression(compiler.query)
        return condition.as_mql(compiler, connection, as_expr=as_expr)


#: This is a string because, with a UUID and mysqlclient, Django writes a constraint that MariaDB
#: cannot parse.
_NIL_UUID = models.Value(UUID(int=0).hex)


class OutboxMessageQuerySet(models.QuerySet["OutboxMessage"]):
    """Filters for the current state of messages. Times are compared with the database's clock."""

    def pending(self) -> OutboxMessageQuerySet:
        """Return the messages that are due, scheduled, waiting for a retry, or in flight."""
        return self.filter(status=Status.PENDING)

    def relayed(self) -> OutboxMessageQuerySet:
        """Return the messages whose ``kind`` this project's relays publish."""
        return self.filter(kind__in=outbox_settings().relayed_kinds)

    def other_kind(self) -> OutboxMessageQuerySet:
        """Return the pending, unleased messages whose ``kind`` this project's relays ignore."""
        return self.pending().not_leased().exclude(kind__in=outbox_settings().relayed_kinds)

    def due(self) -> OutboxMessageQuerySet:
        """Return the pending messages that are due, have no active lease, and are published by relays."""
        return self.pending().relayed().not_leased().filter(IS_DUE)

    def ready(self) -> OutboxMessageQuerySet:
        """Return the due messages that have no counted attempt."""
        return self.due().filter(attempts=0)

    def scheduled(self) -> OutboxMessageQuerySet:
        """Return the pending messages that relays will publish, but are not yet due or attempted."""
        return self.pending().relayed().filter(IS_DUE_LATER, attempts=0)

    def paused(self) -> OutboxMessageQuerySet:
        """Return the pending messages that a relay has hidden from claims because of a pause.

        They have ``is_paused`` set, until a relay clears it after the pause.
        A message of a paused topic is not included before a relay has reached it.
        """
        return self.pending().filter(is_paused=True)

    def retrying(self) -> OutboxMessageQuerySet:
        """Return the attempted messages that wait for a retry, whether or not it is due.

        Messages that are in flight or in ``paused()`` are not included.
        """
        return self.pending().relayed().not_leased().filter(attempts__gt=0, is_paused=False)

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
        return self.pending().filter(IsBlocked(), is_paused=False)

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
    publishes, or that was received from another service, is stored as published from the start.
    """

    id = models.BigAutoField(primary_key=True)
    message_id = models.UUIDField(_("message id"), unique=True)
    topic = models.CharField(_("topic"), max_length=255)
    schema_version = models.PositiveSmallIntegerField(_("schema version"), default=1, db_default=1)
    aggregate_type = ExactCharField(_("aggregate type"), max_length=100, blank=True, db_default="")
    aggregate_id = ExactCharField(_("aggregate id"), max_length=255, blank=True, db_default="")
    sequence = models.BigIntegerField(_("sequence"), null=True, blank=True)
    payload = ExactJSONField(_("payload"), encoder=ExactJSONEncoder)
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
        choices=[(each.value, each.label) for each in MESSAGE_STATUSES],
        default=Status.PENDING,
        db_default=Status.PENDING,
    )
    available_at = models.DateTimeField(_("due at"), db_default=DatabaseNow())
    # Set while a pause holds back the pending message, or an earlier one of its aggregate.
    is_paused = IndexedBooleanField(_("paused"), default=False, db_default=False, editable=False)
    attempts = models.PositiveSmallIntegerField(_("attempts"), default=0, db_default=0)
    lease_token = models.UUIDField(_("lease token"), null=True, blank=True, editable=False)
    lease_expires_at = models.DateTimeField(
        _("lease ends at"), null=True, blank=True, editable=False
    )
    leased_by = models.CharField(_("leased by"), max_length=100, blank=True, db_default="")
    published_at = models.DateTimeField(_("published at"), null=True, blank=True)
    last_attempt = OptionalExactCharField(
        _("last attempt"), max_length=20, choices=LastAttempt, null=True, blank=True, editable=False
    )
    # It is only for people. Programs decide by last_cause and last_attempt.
    last_error = models.TextField(_("last error"), blank=True, default="", db_default="")
    # When the message was first found unroutable after it was enqueued or requeued. A settle does not
    # clear it, so it is meaningless if the message is not pending or has no attempts.
    unroutable_since = models.DateTimeField(
        _("unroutable since"), null=True, blank=True, editable=False, db_column="unroutable_at"
    )
    index_tag = models.CharField(
        _("index tag"), max_length=100, blank=True, db_default="", editable=False
    )
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # This has no choices and no constraint, because later releases may write other kinds.
    kind = models.CharField(
        _("kind"), max_length=20, default=Kind.EVENT.value, db_default=Kind.EVENT.value
    )
    # The priority of a Django task, or of an enqueued event unless it is 0. It is negated because
    # MariaDB 10.6 has no descending indexes.
    niceness = models.SmallIntegerField(_("niceness"), null=True, blank=True, editable=False)
    # A value of causes.Cause. It can be empty even after a failure.
    last_cause = models.CharField(
        _("cause"), max_length=CAUSE_LENGTH, blank=True, default="", db_default=""
    )
    # After a requeue or a pause, available_at is early to keep the order, so the waiting time is measured
    # from here.
    requeued_at = models.DateTimeField(
        _("requeued at"), null=True, blank=True, editable=False, db_column="last_requeued_at"
    )
    # Set by a replay. Such a message gets no new deliveries to webhook endpoints.
    replayed_at = models.DateTimeField(_("replayed at"), null=True, blank=True, editable=False)
    # Set while an operator's discard lasts. A message without it cannot be restored.
    discarded_at = models.DateTimeField(_("discarded at"), null=True, blank=True, editable=False)
    # What the operator has typed. It is also set if only a replay was discarded.
    discard_reason = OptionalTextField(_("discard reason"), blank=True, editable=False, null=True)
    # When the application last revoked the durable call. A later requeue of its delivery ends the revoke.
    revoked_at = models.DateTimeField(_("revoked at"), null=True, blank=True, editable=False)
    # The publishers that the settings of the enqueuing process named, as a JSON list. It is NULL or empty
    # if only the relay's settings count. See ``UnsentEvent``.
    routed_to = OptionalTextField(_("routed to"), blank=True, editable=False, null=True)

    # The next columns are NULL unless the row has an event from another service. Its created_at is when it
    # was received. The first three are CloudEvents attributes. The time is text, because it can be in any year.
    source = OptionalTextField(_("source"), blank=True, editable=False, null=True)
    event_id = OptionalTextField(_("event id"), blank=True, editable=False, null=True)
    event_time = OptionalTextField(_("event time"), blank=True, editable=False, null=True)
    # The consumer of the task that the event's Celery message has named. It is NULL for a plain CloudEvent.
    named_consumer = OptionalTextField(_("named consumer"), blank=True, editable=False, null=True)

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
                fields=["is_paused", "available_at", "id"],
                where=Q(status="pending"),
                mysql_fields=["status", "is_paused", "available_at", "id"],
            ),
            # Finds the urgent events in a backlog, and gives a relay that runs Django tasks their order.
            VendorIndex(
                name="django_outbox_tasks",
                fields=["is_paused", "niceness", "available_at", "id"],
                where=Q(status="pending", niceness__isnull=False),
                mysql_fields=["status", "is_paused", "niceness", "available_at", "id"],
            ),
            # Busy messages: those in flight, waiting for a retry, or left by a relay that crashed.
            VendorIndex(
                name="django_outbox_busy",
                fields=["aggregate_type", "aggregate_id", "id"],
                where=Q(status="pending", attempts__gt=0),
                mysql_fields=["status", "attempts"],
            ),
            # Lets a claim find an aggregate's dead messages without reading those of all others.
            VendorIndex(
                name="django_outbox_dead",
                fields=["aggregate_type", "aggregate_id", "id"],
                where=Q(status="dead"),
                mysql_fields=[],
            ),
            # Lets a claim find an aggregate's first unattempted message without reading all due rows.
            VendorIndex(
                name="django_outbox_fresh",
                fields=["aggregate_id", "aggregate_type", "is_paused", "available_at"],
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
            # Finds a durable call by its task id, even while it is pending. On MySQL and MariaDB,
            # the previous index does that. The second condition hides it from queries that only name
            # the kind: with old statistics, each claim would read the whole index.
            VendorIndex(
                name="django_outbox_call",
                fields=["correlation_id"],
                where=Q(kind=Kind.DURABLE_TASK.value) & ~Q(correlation_id=""),
                mysql_fields=[],
            ),
            # Finds the durable calls before a step of a chain, which has no row until it starts.
            # With a condition on the kind, PostgreSQL could read the whole previous index instead.
            JSONListIndex(
                name="django_outbox_later_steps",
                fields=["payload"],
                key="later_steps",
                # The topic comes first, so that writing an event does not read its payload.
                where=Q(topic__startswith=f"{DURABLE_TASKS}.") & Q(payload__has_key="later_steps"),
            ),
        ]
        constraints = [
            models.CheckConstraint(
                name="django_outbox_status",
                condition=Q(status__in=[s.value for s in MESSAGE_STATUSES]),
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

    @property
    def error_and_reason(self) -> str:
        """The last error and the reason of a discard, as the admin and the commands show them."""
        return with_reason(self.last_error, self.discard_reason)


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

    Only a keyed hash of the name is stored. Earlier messages that still wait have further rows.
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


class KeySecret(models.Model):
    """The secret of the hashes in ``MessageKey``. There is at most one row. See producer/key_secret.py."""

    ID = 1

    id = models.SmallIntegerField(primary_key=True)
    # A hash of the secret, by which a process recognises its own without decrypting this one.
    fingerprint = models.CharField(max_length=32)
    secret = models.JSONField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return self.fingerprint


class UnsentEvent(models.Model):
    """Records that a relay has published an event, but not to one of the publishers in its ``routed_to``.

    That relay's settings were older or newer than those of the enqueuing process. The first relay whose
    route names the publisher sends the event there, and deletes this row.
    """

    id = models.BigAutoField(primary_key=True)
    # Not a foreign key, because the outbox table may be partitioned.
    message_id = models.UUIDField(_("message id"))
    publisher = ExactCharField(_("publisher"), max_length=255)
    topic = ExactCharField(_("topic"), max_length=255)
    # The same hash of the aggregate as in a delivery, or NULL if the event is unordered.
    ordering_key = models.BigIntegerField(_("ordering key"), null=True, db_index=True)
    created_at = models.DateTimeField(_("created at"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("unsent event")
        verbose_name_plural = _("unsent events")
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_unsent_once", fields=["message_id", "publisher"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id}"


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
