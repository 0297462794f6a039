"""The table that remembers which webhooks have been received.

Message ids would not do, because they are pruned after a week, while Stripe can resend an event for
30 days. The cost is another insert for each webhook.
"""

from __future__ import annotations

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import DATABASE_FEATURES


class ReceivedWebhookQuerySet(models.QuerySet["ReceivedWebhook"]):
    """Filters for remembered webhooks. Times are compared with the database's clock."""

    def expired(self) -> ReceivedWebhookQuerySet:
        """Return the records that are no longer needed to detect duplicates. Pruning deletes them."""
        return self.filter(expires_at__lt=DatabaseNow())


class ReceivedWebhook(models.Model):
    """A record that a webhook event was received, which is used to recognise duplicates.

    It is kept for ``REMEMBER_FOR``, even if the event's message is pruned earlier.
    """

    id = models.BigAutoField(primary_key=True)
    # A hash of the tenant, the sender, the account and the event's id, which may be any text.
    digest = models.CharField(_("digest of the event id"), max_length=64, unique=True)
    sender = models.CharField(_("sender"), max_length=50)
    message_id = models.UUIDField(_("message id"))
    expires_at = models.DateTimeField(_("expires at"), db_index=True)

    objects = ReceivedWebhookQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        verbose_name = _("received webhook")
        verbose_name_plural = _("received webhooks")

    def __str__(self) -> str:
        return f"{self.sender} {self.message_id}"
