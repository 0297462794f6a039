"""The admin is the example's whole user interface."""

from django.conf import settings
from django.contrib import admin
from django.urls import path
from django.views.generic import RedirectView

urlpatterns = [
    path("", RedirectView.as_view(pattern_name="admin:index")),
    path("admin/", admin.site.urls),
]

if settings.STRIPE_WEBHOOK_SECRET:
    from django_outbox.webhooks.incoming import webhook_view

    urlpatterns.append(path("webhooks/stripe/", webhook_view("stripe")))
