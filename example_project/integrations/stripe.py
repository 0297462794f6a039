"""``STRIPE_WEBHOOK_SECRET`` records payments from Stripe's webhooks at ``/webhooks/stripe/``."""

from typing import Any

import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    secret = env.str("STRIPE_WEBHOOK_SECRET", default="")
    if not secret:
        return
    settings["STRIPE_WEBHOOK_SECRET"] = secret
    settings["INSTALLED_APPS"].append("django_outbox.webhooks")
    stripe = {"VERIFIER": "django_outbox.webhooks.incoming.Stripe", "SECRETS": [secret]}
    settings["OUTBOX_WEBHOOKS"] = {"INCOMING": {"stripe": stripe}}
