from __future__ import annotations

from django.conf import settings
from django.contrib import admin
from django.urls import path

from django_outbox.contrib.health.views import HealthView

site = admin.site
if settings.SITE != "admin":
    from django_outbox.admin import register
    from django_outbox.encryption.keys.admin import register as register_keys

    site = admin.AdminSite(settings.SITE)
    register(site)
    register_keys(site)

urlpatterns = [path("admin/", site.urls), path("health/", HealthView.as_view(show_stats=True))]
