"""The numbers by which a receiver notices missing events."""

from __future__ import annotations

from django.db import models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.models.features import DATABASE_FEATURES


class SentSeries(models.Model):
    """The numbering of one tenant's events for one queue. The times are milliseconds since 1970.

    Each tenant has its own series, because tenants can have their own databases in the receiver.
    """

    id = models.BigAutoField(primary_key=True)
    queue = ExactCharField(max_length=255)
    tenant = ExactCharField(max_length=255, blank=True)
    name = models.CharField(max_length=12)
    started = models.BigIntegerField()
    # It grows with each batch, even if a clock goes back.
    numbered = models.BigIntegerField(default=0)
    highest = models.BigIntegerField(default=0)
    confirmed = models.JSONField(default=list)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name_plural = "sent series"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(name="django_outbox_sent_series", fields=["queue", "tenant"])
        ]

    def __str__(self) -> str:
        return self.name


class SentNumber(models.Model):
    """The number of one event in one series.

    It is not a column of the outbox table, because an event can go to several queues.
    """

    id = models.BigAutoField(primary_key=True)
    series = models.CharField(max_length=12)
    number = models.BigIntegerField()
    # Not a foreign key, because the outbox table may be partitioned.
    message_id = models.UUIDField()
    created_at = models.DateTimeField(db_default=DatabaseNow(), db_index=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        indexes = [models.Index(name="django_outbox_sent_number", fields=["number"])]
        constraints = [
            models.UniqueConstraint(name="django_outbox_sent_once", fields=["message_id", "series"])
        ]

    def __str__(self) -> str:
        return f"{self.series}:{self.number}"


class ReceivedSeries(models.Model):
    """What has not arrived in a queue, of a sender's series or of a Kafka partition's offsets."""

    id = models.BigAutoField(primary_key=True)
    queue = ExactCharField(max_length=255)
    name = ExactCharField(max_length=300)
    source = ExactCharField(max_length=255)
    version = models.BigIntegerField(default=0)
    # The sender's time in the latest header, and the highest number that it had given out by then.
    numbered = models.BigIntegerField(default=0)
    given_out = models.BigIntegerField(default=0)
    # Each number up to this one has arrived, unless it is in one of the next two lists of ranges.
    highest = models.BigIntegerField(default=0)
    unconfirmed = models.JSONField(default=list)
    missing = models.JSONField(default=list)
    is_reported = models.BooleanField(default=False)
    # The filters of outbox_replay for the missing events, if the sender does not know these numbers.
    replay_filters = models.TextField(blank=True, default="")

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name_plural = "received series"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(name="django_outbox_received_series", fields=["queue", "name"])
        ]

    def __str__(self) -> str:
        return self.name

    @property
    def missing_count(self) -> int:
        """Return how many numbers are missing."""
        return sum(last - first + 1 for first, last in self.missing)
