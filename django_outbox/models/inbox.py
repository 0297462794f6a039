"""The inbox, and the other records that keep an effect from being repeated.

These are processed messages, the latest sequence of each aggregate, external requests, and the
responses to idempotent HTTP requests.
"""

from __future__ import annotations

from datetime import timedelta

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField, OptionalExactCharField
from django_outbox.models.features import DATABASE_FEATURES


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


class StartedAttempt(models.Model):
    """An attempt on a broker's message that has started, and has no result yet.

    The row is committed before the handler is called, so it outlasts a crash. It has either a
    ``queue`` or a ``consumer``. See consumers/crashes.py.
    """

    id = models.BigAutoField(primary_key=True)
    # In a tenant, this is a hash of the tenant and the message's id.
    message_id = models.UUIDField()
    topic = ExactCharField(max_length=255, blank=True)
    # The queue that has redelivered the message. If the row remains, the attempt counts as a crash.
    queue = ExactCharField(max_length=255, blank=True)
    # The consumer that must not run twice, and has used its only attempt.
    consumer = ExactCharField(max_length=100, blank=True)
    attempt = models.BigIntegerField()
    started_at = models.DateTimeField(db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_started_once", fields=["message_id", "queue", "consumer"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.queue or self.consumer} {self.message_id}"


class DeadLetterPlace(models.Model):
    """The place of a broker's dead letter among the events of its aggregate. See transports/places.py."""

    # The places of an aggregate are in the order of their ids.
    id = models.BigAutoField(primary_key=True)
    queue = ExactCharField(max_length=255)
    consumer = ExactCharField(max_length=100)
    # A hash of the source and the aggregate.
    aggregate = models.UUIDField()
    message_id = models.UUIDField(db_index=True)
    topic = ExactCharField(max_length=255)
    # False if the event's route lets later events pass. The place then only keeps it ahead of them.
    blocks = models.BooleanField()
    created_at = models.DateTimeField(db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_place_once",
                fields=["queue", "consumer", "aggregate", "message_id", "topic"],
            )
        ]

    def __str__(self) -> str:
        return f"{self.queue} {self.consumer} {self.message_id}"


class AggregateCursor(models.Model):
    """The highest sequence that a consumer has applied for an aggregate. It is never pruned."""

    id = models.BigAutoField(primary_key=True)
    consumer = ExactCharField(_("consumer"), max_length=100)
    aggregate_type = ExactCharField(_("aggregate type"), max_length=100)
    aggregate_id = ExactCharField(_("aggregate id"), max_length=255)
    sequence = models.BigIntegerField(_("sequence"))
    # Whose aggregate it is. NULL if that is unknown, so the row drops nothing until it is merged.
    source = OptionalExactCharField(
        _("source"), max_length=255, null=True, blank=True, editable=False
    )
    # Set by a reset, and in a new row. ``sequence`` does not count until the next message replaces it.
    accepts_any_sequence = models.BooleanField(
        _("accepts any sequence"), default=False, db_default=False, editable=False
    )
    # The topics of the events that had ``sequence``, one on each line. NULL if they are unknown.
    topics = models.TextField(null=True, editable=False)  # noqa: DJ001 - rows are added without it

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

    @property
    def highest(self) -> int | None:
        """The sequence that a message must exceed, or None if any sequence is accepted."""
        return None if self.accepts_any_sequence else self.sequence

    def raise_to(self, sequence: int | None) -> bool:
        """Take this sequence if it is higher, without saving, and return whether it was."""
        if sequence is None or (self.highest is not None and sequence <= self.highest):
            return False
        self.sequence = sequence
        self.accepts_any_sequence = False
        self.topics = None
        return True

    def take(self, sequence: int, topic: str) -> bool:
        """Note an event, without saving, unless it is stale. Return whether it was noted.

        One change of an aggregate can enqueue events of several topics, and none outdates another.
        """
        if self.raise_to(sequence):
            self.topics = topic
        elif sequence == self.sequence and self.topics and topic not in self.topics.split("\n"):
            self.topics += f"\n{topic}"
        else:
            return False
        return True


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
    # The id by which pruning finds the message, if ``message_id`` is a hash, as it is in a tenant.
    original_id = models.UUIDField(null=True, editable=False)
    # How often a replay has made the request again. Each repeat has its own idempotency key.
    repeats = models.PositiveSmallIntegerField(default=0, db_default=0, editable=False)
    # Set by a replay. The outcome stays valid until the handler starts the repeat.
    is_repeat_due = models.BooleanField(default=False, db_default=False, editable=False)
    # Set when find_call() has answered NOT_MADE. A failed request is then not made again.
    is_closed = models.BooleanField(default=False, db_default=False, editable=False)
    # Whether the request took effect, but its outcome could not be stored and is still missing.
    is_outcome_lost = models.BooleanField(default=False, db_default=False, editable=False)
    # Where the handler has made a request without a name. See idempotency/call_sites.py.
    site = models.JSONField(null=True, editable=False)
    # Where the handler has tried to make a second request with the same name.
    refused_site = models.JSONField(null=True, editable=False)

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
        indexes = [
            models.Index(name="django_outbox_call_age", fields=["state", "updated_at"]),
            models.Index(name="django_outbox_call_message", fields=["message_id"]),
        ]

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

    A row without a status code is a committed reservation, which holds until its lease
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
