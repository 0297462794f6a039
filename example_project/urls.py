"""The example's user interface: the admin and, with ``SEND_WEBHOOKS``, the customers' own pages."""

from django.conf import settings
from django.contrib import admin
from django.urls import include, path
from django.views.generic import RedirectView

urlpatterns = [
    path("", RedirectView.as_view(pattern_name="admin:index")),
    path("admin/", admin.site.urls),
]

if settings.STRIPE_WEBHOOK_SECRET:
    from django_outbox.webhooks.incoming import webhook_view

    urlpatterns.append(path("webhooks/stripe/", webhook_view("stripe")))

if settings.SEND_WEBHOOKS:
    urlpatterns.append(path("portal/", include("example_project.portal.urls")))
