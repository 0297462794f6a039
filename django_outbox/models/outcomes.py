"""The outcomes of attempts: failures of handlers, results of Django tasks, and dead letters."""

from __future__ import annotations

from datetime import timedelta

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_outbox.causes import CAUSE_LENGTH
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField, ExactJSONField, UnicodeTextField
from django_outbox.models.features import DATABASE_FEATURES
from django_outbox.models.outbox import OutboxMessage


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
    # Set if the task was not run because of its deadline. The other times then have the same value.
    expired_at = models.DateTimeField(_("expired at"), null=True)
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


class DeadLetterStatus(models.TextChoices):
    """The status of a dead letter that was moved from a broker to the database."""

    DEAD = "dead", _("dead")
    REQUEUED = "requeued", _("requeued")
    DISCARDED = "discarded", _("discarded")
    HANDLED = "handled", _("handled")
    """All of its consumers have handled the message since, for example after a replay."""


class StoredDeadLetter(models.Model):
    """A message that was moved from a broker's dead-letter queue to the database.

    Once it is no longer dead, the row stays without its content until it is pruned.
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
    # True if pruning cannot have deleted an inbox row of its message. NULL if that is unknown.
    protects_inbox = models.BooleanField(null=True, editable=False)
    # The message's id in our outbox, if consumers know it by another one. See ``event_identity()``.
    original_id = models.UUIDField(null=True, editable=False)
    # The Celery task that the message was sent to, if any.
    task = ExactCharField(max_length=255, blank=True, default="", db_default="", editable=False)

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
