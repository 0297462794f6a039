"""The replies that handlers have enqueued. See consumers/replies.py."""

from __future__ import annotations

from datetime import timedelta

from django.db import models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.models.features import DATABASE_FEATURES
from django_outbox.models.outbox import OutboxMessage


class ReplyQuerySet(models.QuerySet["Reply"]):
    """Filters for replies."""

    def unused(self) -> ReplyQuerySet:
        """Return the replies that were last enqueued over a day ago and whose message no longer exists."""
        messages = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        # The age protects a reply that is enqueued again while the query runs.
        old = self.filter(last_run_at__lt=DatabaseNow() - timedelta(days=1))
        return old.filter(~models.Exists(messages))


class Reply(models.Model):
    """An event that a handler has enqueued with its own id and ``on_conflict="ignore"``."""

    # A hash of the tenant, the sender and the handled message, followed by a hash of ``message_id``.
    # It is the primary key, because an upsert on another unique index locks gaps on MySQL.
    digest = models.CharField(max_length=32, primary_key=True)
    # The consumer or task whose handler has enqueued it.
    sender = ExactCharField(max_length=255)
    message_id = models.UUIDField()
    # When the first and the last run that enqueued it began. The replies of one run have the same time.
    first_run_at = models.DateTimeField()
    last_run_at = models.DateTimeField()

    objects = ReplyQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        verbose_name_plural = "replies"

    def __str__(self) -> str:
        return f"{self.sender} {self.message_id}"
