"""The admin pages for webhooks. The admin's autodiscovery imports this module."""

from __future__ import annotations

from django.contrib import admin
from django.contrib.admin import AdminSite

from django_outbox.webhooks.models import Attempt, Endpoint
from django_outbox.webhooks.outgoing.admin import AttemptAdmin, EndpointAdmin

__all__ = ["AttemptAdmin", "EndpointAdmin", "register"]


def register(site: AdminSite) -> None:
    """Register the webhook models on a custom admin site. The default site has them automatically."""
    site.register(Endpoint, EndpointAdmin)
    site.register(Attempt, AttemptAdmin)


register(admin.site)
