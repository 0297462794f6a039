"""What operators have done: pauses, the audit log and retired tenants."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField, UnicodeTextField
from django_outbox.models.features import DATABASE_FEATURES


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


class AuditedMessage(models.Model):
    """A message that an operator's action has requeued or discarded.

    The audit entry holds only a filter. A column on the delivery would keep only the last action and miss
    a broker's dead letters, and Django's admin log has no entries for commands.
    """

    id = models.BigAutoField(primary_key=True)
    # The ``key`` of the action's entry. Not a foreign key, so that pruning can delete both in small steps.
    entry_key = models.UUIDField()
    message_id = models.UUIDField()
    # For the values, see ``note_changes()`` in operations/audit_trail.py.
    change = models.CharField(max_length=20)
    # The consumer, publisher or dead-letter queue, or empty for the outbox itself.
    place = ExactCharField(max_length=255, blank=True)
    changed_at = models.DateTimeField(db_index=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("audited message")
        verbose_name_plural = _("audited messages")
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_audited_once", fields=["message_id", "entry_key", "place"]
            )
        ]

    def __str__(self) -> str:
        return f"{self.change} {self.message_id}"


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
