from django.urls import path

from django_outbox.webhooks.incoming import webhook_view

urlpatterns = [
    *(path(f"{name}/", webhook_view(name)) for name in ("stripe", "standard", "github", "shopify")),
    path("accounts/<account>/", webhook_view("stripe")),
]
