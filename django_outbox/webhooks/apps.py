"""The Django app configuration of ``django_outbox.webhooks``."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class WebhooksConfig(AppConfig):
    """The app that is enabled by adding ``"django_outbox.webhooks"`` to ``INSTALLED_APPS``."""

    name = "django_outbox.webhooks"
    label = "django_outbox_webhooks"
    verbose_name = _("Webhooks")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks."""
        # This import needs the models to be loaded.
        from django_outbox.webhooks import checks
        from django_outbox.webhooks.incoming import installation as incoming
        from django_outbox.webhooks.outgoing import installation as outgoing

        checks.register()
        incoming.install()
        outgoing.install(self)
