"""The Django app configuration of ``django_outbox.webhooks``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from django.apps import AppConfig
from django.core.checks import register
from django.utils.translation import gettext_lazy as _

if TYPE_CHECKING:
    from django_outbox.messages import Message
    from django_outbox.webhooks.outgoing.capture import CapturedWebhook


class WebhooksConfig(AppConfig):
    """The app that is enabled by adding ``"django_outbox.webhooks"`` to ``INSTALLED_APPS``."""

    name = "django_outbox.webhooks"
    label = "django_outbox_webhooks"
    verbose_name = _("Webhooks")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks, and connect incoming and outgoing webhooks to the outbox."""
        # This import needs the models to be loaded.
        from django_outbox.webhooks import checks
        from django_outbox.webhooks.incoming import installation as incoming
        from django_outbox.webhooks.outgoing import installation as outgoing

        register(checks.check_setup, "django_outbox")
        incoming.install()
        outgoing.install(self)

    def capture(self, published: Sequence[Message]) -> list[CapturedWebhook]:
        """Create the webhook deliveries of these messages, and return all due webhook requests.

        The requests are recorded as successful, but are not sent. ``outbox.drain()`` calls this
        method, so that the test helpers need not import this optional app.
        """
        from django_outbox.webhooks.outgoing.capture import capture

        return capture(published)
