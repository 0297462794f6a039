"""Mistakes in the configuration of senders are reported at startup."""

import pytest

from django_outbox.conf import outbox_settings
from django_outbox.consumers import consumer
from django_outbox.webhooks.incoming.checks import check_incoming


def ids():
    return {each.id.removeprefix("django_outbox_webhooks.") for each in check_incoming()}


def test_without_senders_there_is_no_route():
    assert outbox_settings().routes.kinds == ("event",)
    assert ids() == set()


@pytest.mark.parametrize(
    "options",
    [
        {"SECRETS": []},
        {"SECRETS": "whsec_hunter2"},
        {"SECRETS": ["whsec_hunter2", ""]},
        {"SECRETS": [None]},
        {"SECRETS": ["hunter2!"]},  # not base64
        {"SECRET": ["hunter2"]},
        {"SECRETS_FROM": "no.such"},
        {"VERIFIER": "stripe"},
        {"VERIFIER": "django_outbox.webhooks.incoming.Verifier"},
        {"MAX_BYTES": "1"},
        {"REMEMBER_FOR": 60},
        {"TOLERANCE": 0},
    ],
)
def test_a_wrong_option_is_named_without_its_secret(configure, options):
    assert ids() == set()
    configure(**options)
    assert ids() == {"E020"}
    assert all(
        next(iter(options)) in each.msg and "hunter2" not in str(each) for each in check_incoming()
    )


def test_a_url_needs_its_sender(configure, settings):
    settings.OUTBOX_WEBHOOKS = {}
    assert ids() == {"E020"}


def test_a_keyring_is_required(configure, settings):
    settings.OUTBOX_ENCRYPTION = {}
    assert ids() == {"E021"}


def test_ids_must_be_in_the_outboxs_database(configure, settings):
    class Router:
        def allow_migrate(self, db, app_label, **hints):
            return app_label != "django_outbox_webhooks"

    settings.DATABASE_ROUTERS = [Router()]
    assert ids() == {"E022"}


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("strpie.#", {"E023"}),
        ("stripe", {"E023"}),
        ("stripe.*", {"E023"}),
        ("stripe.invoice", {"E023"}),
        ("stripe.invoice.*", set()),
        ("stripe.#", set()),
        ("#", set()),
        ("*.a", set()),
    ],
)
def test_a_misspelt_sender_in_a_consumer_is_reported(configure, pattern, expected):
    consumer(f"incoming-webhook.{pattern}", name="one")(lambda message: None)
    assert ids() == expected
