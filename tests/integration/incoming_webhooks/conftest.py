import pytest
from django.test import Client

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry

PACKAGE = "django_outbox.webhooks.incoming"
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
OLD_SECRET = "whsec_b2xkIHNlY3JldCBvZiB0aGUgc2VuZGVy"
SENDERS = {
    "stripe": "Stripe",
    "standard": "StandardWebhooks",
    "github": "GitHub",
    "shopify": "Shopify",
}


@pytest.fixture
def configure(settings):
    """Configure the four senders, all with these options."""

    def configure(**options):
        settings.OUTBOX_WEBHOOKS = {
            "INCOMING": {
                name: {
                    "VERIFIER": f"{PACKAGE}.{verifier}",
                    "SECRETS": [SECRET, OLD_SECRET],
                    **options,
                }
                for name, verifier in SENDERS.items()
            }
        }

    settings.ROOT_URLCONF = "tests.integration.incoming_webhooks.urls"
    settings.MIDDLEWARE = [
        *settings.MIDDLEWARE,
        "django.contrib.auth.middleware.LoginRequiredMiddleware",
    ]
    configure()
    with isolated_registry():
        yield configure


@pytest.fixture
def client(configure, database):
    return Client(enforce_csrf_checks=True)


@pytest.fixture
def handled(configure):
    """The messages that a consumer of all incoming webhooks has received."""
    messages = []
    consumer("incoming-webhook.#", name="all-webhooks")(lambda message: messages.append(message))
    return messages
