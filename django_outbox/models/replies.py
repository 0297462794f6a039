"""The replies that handlers have enqueued. See consumers/replies.py."""

from __future__ import annotations

from datetime import timedelta

from django.db import models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.models.features import DATABASE_FEATURES
from django_outbox.models.outbox import OutboxMessage

_DIGEST_LENGTH = 40


class ReplyQuerySet(models.QuerySet["Reply"]):
    """Filters for replies."""

    def beginning_with(self, prefix: str) -> ReplyQuerySet:
        """Return the replies whose digest has this beginning. Unlike LIKE, a range always uses the index."""
        return self.filter(digest__range=(prefix, prefix.ljust(_DIGEST_LENGTH, "f")))

    def unused(self, age: timedelta) -> ReplyQuerySet:
        """Return the replies that no run has given for ``age``, and whose two messages are deleted."""
        own = OutboxMessage.objects.filter(message_id=models.OuterRef("message_id"))
        handled = OutboxMessage.objects.filter(message_id=models.OuterRef("handled_id"))
        # A day protects a reply that is enqueued again while the query runs.
        old = self.filter(last_run_at__lt=DatabaseNow() - max(age, timedelta(days=1)))
        return old.filter(~models.Exists(own), ~models.Exists(handled))


class Reply(models.Model):
    """An event from ``reply()``, or one that a handler has enqueued with ``on_conflict="ignore"``."""

    # A hash of the tenant, the sender and the handled message. From reply(), a hash of the content without
    # its personal fields and the revision follow. From enqueue(), a hash of ``message_id`` follows.
    # It is the primary key, because an upsert on another unique index locks gaps on MySQL.
    digest = models.CharField(max_length=_DIGEST_LENGTH, primary_key=True)
    # The consumer or task whose handler has enqueued it.
    sender = ExactCharField(max_length=255)
    # The message that reply() was called with.
    handled_id = models.UUIDField(null=True)
    message_id = models.UUIDField()
    # If the payload has personal fields: a hash that identifies a key, and a hash of the payload with it.
    fingerprint = models.CharField(max_length=41, default="")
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
