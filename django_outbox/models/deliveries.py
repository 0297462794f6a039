"""The database as a transport: who receives messages, and the state of each message at each receiver."""

from __future__ import annotations

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import CAUSE_LENGTH
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import (
    DELIVERY_STATUSES,
    ExactCharField,
    IndexedBooleanField,
    OptionalTextField,
    Status,
    UnicodeTextField,
    with_reason,
)
from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.parking import IS_DUE
from django_outbox.messages.routing import DURABLE_TASKS, TASK_CONSUMERS
from django_outbox.models.features import DATABASE_FEATURES


class DestinationKind(models.TextChoices):
    """The kinds of destinations that the core app creates. Other apps add kinds, such as webhooks."""

    CONSUMER = "consumer", _("consumer")
    PUBLISHER = "publisher", _("publisher")
    UNHANDLED = "unhandled", _("unhandled events")
    """Where the received events of one queue wait while no consumer handles their topic."""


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

    @property
    def runs_tasks(self) -> bool:
        """Whether it is the consumer of all Django tasks, or that of all durable tasks."""
        return self.kind == DestinationKind.CONSUMER and self.name in TASK_CONSUMERS


class DeliveryQuerySet(models.QuerySet["Delivery"]):
    """Deliveries by their state, according to the database's clock."""

    def open(self) -> DeliveryQuerySet:
        """Return the deliveries that have yet to be handled: pending or blocked."""
        return self.filter(status__in=[Status.PENDING, Status.BLOCKED])

    def not_leased(self) -> DeliveryQuerySet:
        """Return the deliveries that no worker holds."""
        return self.filter(Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow()))

    def due(self) -> DeliveryQuerySet:
        """Return the pending deliveries whose due time has come and that have no active lease.

        Parked deliveries are left out, but new pauses and the destination's ``not_before`` are not checked.
        """
        pending = self.filter(status=Status.PENDING)
        return pending.not_leased().filter(IS_DUE)

    def running(self) -> DeliveryQuerySet:
        """Return the deliveries whose handler has started and whose lease is live."""
        return self.open().filter(is_running=True, lease_expires_at__gt=DatabaseNow())

    def blocked(self) -> DeliveryQuerySet:
        """Return the deliveries that wait for an earlier one of their aggregate."""
        return self.filter(status=Status.BLOCKED)

    def done(self) -> DeliveryQuerySet:
        """Return the deliveries that were handled."""
        return self.filter(status=Status.DONE)

    def dead(self) -> DeliveryQuerySet:
        """Return the deliveries that were rejected or have used up their attempts."""
        return self.filter(status=Status.DEAD)

    def discarded(self) -> DeliveryQuerySet:
        """Return the deliveries that were discarded or cancelled."""
        return self.filter(status=Status.DISCARDED)


#: The order of one destination's pending deliveries in their index.
LANE_ORDER = ("is_paused", "queue", "niceness", "limited_task", "available_at", "id")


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
    # For the call of a task that has a limit or is postponed: the ``Quota.task`` that it waits for.
    limited_task = ExactCharField(_("limited task"), max_length=255, blank=True, db_default="")
    status = models.CharField(
        _("status"),
        max_length=10,
        choices=[(each.value, each.label) for each in DELIVERY_STATUSES],
        default=Status.PENDING,
        db_default=Status.PENDING,
    )
    available_at = models.DateTimeField(_("due at"), db_default=DatabaseNow())
    # Set while a pause of its topic holds back the pending delivery.
    is_paused = IndexedBooleanField(_("paused"), default=False, db_default=False, editable=False)
    # An attempt is counted when its handler starts, not when the delivery is claimed.
    attempts = models.PositiveSmallIntegerField(_("attempts"), default=0, db_default=0)
    # It is only for people. Programs decide by last_cause.
    last_error = UnicodeTextField(_("last error"), blank=True, default="", db_default="")
    # A value of causes.Cause.
    last_cause = models.CharField(
        _("cause"), max_length=CAUSE_LENGTH, blank=True, default="", db_default=""
    )

    # What the operator has typed. It is also set if only a replay was discarded.
    discard_reason = OptionalTextField(_("discard reason"), blank=True, editable=False, null=True)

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
    # The number of that attempt, if it has lost its lease because it outlasted CONSUMER_TIMEOUT.
    overdue_attempt = models.SmallIntegerField(null=True, blank=True, editable=False)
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
        _("unroutable since"), null=True, blank=True, editable=False, db_column="unroutable_at"
    )

    # The number of its last failure in ``Outage.failures``, or NULL if it has had none.
    outage_failure = models.BigIntegerField(null=True, blank=True, editable=False)
    # For the delivery of an ``on_give_up`` function: an id and a cause for each call that is owed.
    give_ups = models.JSONField(null=True, blank=True, editable=False)

    # For a durable call: until when its envelope is known to exist, or NULL if it needs one.
    offered_at = models.DateTimeField(null=True, blank=True, editable=False)
    # How often an operator has requeued or replayed it, or NULL for never.
    requeues = models.IntegerField(null=True, blank=True, editable=False)
    # When that last happened. A revoke from before this time no longer applies.
    requeued_at = models.DateTimeField(null=True, blank=True, editable=False)
    # For a replay of a delivery that was done: when it had succeeded.
    succeeded_at = models.DateTimeField(null=True, blank=True, editable=False)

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
            # Claims read one lane at a time.
            VendorIndex(
                name="django_outbox_delivery_due",
                fields=["destination", *LANE_ORDER],
                where=Q(status="pending"),
                mysql_fields=["status", "destination", *LANE_ORDER],
            ),
            # The durable calls that need an envelope or are running. ``offered_at`` is a field too, so that
            # a query can ask PostgreSQL for an order that only this index has.
            VendorIndex(
                name="django_outbox_delivery_offer",
                fields=["destination", *LANE_ORDER, "offered_at"],
                where=Q(status="pending", offered_at=None, topic__startswith=f"{DURABLE_TASKS}."),
                mysql_fields=["offered_at", "status", "destination", *LANE_ORDER],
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

    @property
    def error_and_reason(self) -> str:
        """The last error and the reason of a discard, as the admin and the commands show them."""
        return with_reason(self.last_error, self.discard_reason)


class SpareIds(models.Model):
    """Unused delivery ids before the waiting events of one aggregate, for the next batches of a replay."""

    id = models.BigAutoField(primary_key=True)
    destination = models.ForeignKey(
        Destination, on_delete=models.CASCADE, db_constraint=False, db_index=False, related_name="+"
    )
    ordering_key = models.BigIntegerField()
    # Ascending pairs of a first and a last id. It is empty if the events have been moved only once.
    ranges = models.JSONField(default=list)
    created_at = models.DateTimeField(db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("spare ids")
        verbose_name_plural = _("spare ids")
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_spareids_once", fields=["destination", "ordering_key"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.destination_id} {self.ordering_key}"


class Outage(models.Model):
    """The failures of the service that a consumer or a Django task with ``outage_on`` calls.

    The row is created by the first failure, and stays after the service is back.
    """

    id = models.BigAutoField(primary_key=True)
    destination = models.ForeignKey(
        Destination, on_delete=models.CASCADE, db_constraint=False, db_index=False, related_name="+"
    )
    # The topic of a Django task, or empty for all messages of the consumer.
    topic = ExactCharField(max_length=255, blank=True)
    # The number of all failures, and how many had happened when the latest successful attempt began.
    failures = models.BigIntegerField(default=0)
    cleared = models.BigIntegerField(default=0)
    # The number of messages that have failed for the first time since the service last answered.
    in_a_row = models.PositiveIntegerField(default=0)
    # The first failure since the service last answered, or NULL if there was none.
    since = models.DateTimeField(null=True)
    # No message is tried before this time while the consumer waits.
    probe_at = models.DateTimeField(db_default=DatabaseNow())
    # The class of the last exception.
    error = ExactCharField(max_length=255, blank=True)
    # Whether a request of once_outside() has failed since the last success.
    needs_request = models.BooleanField(default=False, db_default=False)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("outage")
        verbose_name_plural = _("outages")
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_outage_once", fields=["destination", "topic"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.destination_id} {self.topic}"


class Quota(models.Model):
    """What all workers together have used of the limits of one consumer or Django task.

    The row is created by the first limited claim or ``PostponeConsumer``, and stays afterwards.
    """

    id = models.BigAutoField(primary_key=True)
    destination = models.ForeignKey(
        Destination, on_delete=models.CASCADE, db_constraint=False, db_index=False, related_name="+"
    )
    # The import path of a Django task, or empty for all messages of the consumer.
    task = ExactCharField(max_length=255, blank=True)
    # No claim can succeed before this time, as far as the last one could tell.
    not_before = models.DateTimeField(db_default=DatabaseNow())
    # The time that PostponeConsumer has asked for.
    held_until = models.DateTimeField(null=True)
    # The latest start, from which max_rate counts.
    started_at = models.DateTimeField(null=True)
    # For max_concurrency: the ids of the deliveries of each running claim, by its lease token.
    places = models.JSONField(default=dict)
    # The limits of the latest claim.
    max_concurrency = models.PositiveIntegerField(null=True)
    max_rate = models.CharField(max_length=32, blank=True)
    # For the dashboard: when a claim last reached a limit, and for how long a call takes a place on average.
    reached_at = models.DateTimeField(null=True)
    seconds = models.FloatField(default=0)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("quota")
        verbose_name_plural = _("quotas")
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_quota_once", fields=["destination", "task"]
            ),
        ]

    def __str__(self) -> str:
        return f"{self.destination_id} {self.task}"
