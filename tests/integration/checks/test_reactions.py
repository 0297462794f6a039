"""The checks that ``on_give_up`` and the limits apply to all topics of their consumer."""

import pytest
from django.core import checks

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER


@pytest.mark.parametrize(("pattern", "warns"), [("order.#", False), ("stock.#", True), ("#", True)])
@pytest.mark.parametrize(
    ("options", "check"),
    [
        ({"on_give_up": lambda message, cause: None}, "django_outbox.W220"),
        ({"max_rate": "5/s"}, "django_outbox.W230"),
        ({"max_concurrency": 2}, "django_outbox.W230"),
    ],
)
def test_a_check_warns_of_an_option_that_cannot_apply(
    outbox_settings, pattern, warns, options, check
):
    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    outbox_settings(
        PUBLISHERS={"default": local, "database": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[("order.#", {"publisher": "database"}), ("#", {})],
    )
    with isolated_registry():
        consumer(pattern, name="ledger", **options)(print)
        found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert (check in found) is warns
