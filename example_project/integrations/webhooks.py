"""``SEND_WEBHOOKS=true`` sends each issued invoice to the endpoints of its customer.

"View on site" on a customer in the admin opens the page on which the customer manages them.
"""

from typing import Any

import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    if not env.bool("SEND_WEBHOOKS", default=False):
        return
    settings["SEND_WEBHOOKS"] = True
    if "django_outbox.webhooks" not in settings["INSTALLED_APPS"]:
        settings["INSTALLED_APPS"].append("django_outbox.webhooks")
    settings["INSTALLED_APPS"].append("example_project.portal")
    outbox = settings["OUTBOX"]
    outbox["PUBLISHERS"] = {
        **outbox.get("PUBLISHERS", {}),
        "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
    }
    outbox["ROUTES"] = [
        ("webhook-endpoint.*", {"publisher": "webhooks"}),  # The example has no consumer for them.
        ("invoice.*", {"publisher": ["default", "webhooks"]}),
        *outbox["ROUTES"],
    ]
    if settings["DEBUG"]:  # Allow a receiver on this machine.
        webhooks = settings.setdefault("OUTBOX_WEBHOOKS", {})
        webhooks.update(ALLOW_HTTP=True, ALLOWED_NETWORKS=["127.0.0.1"])
