"""The check that ``on_give_up`` can run for all topics of its consumer."""

import pytest
from django.core import checks

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER


@pytest.mark.parametrize(("pattern", "warns"), [("order.#", False), ("stock.#", True), ("#", True)])
def test_a_check_warns_of_a_reaction_that_cannot_run(outbox_settings, pattern, warns):
    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    outbox_settings(
        PUBLISHERS={"default": local, "database": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[("order.#", {"publisher": "database"}), ("#", {})],
    )
    with isolated_registry():
        consumer(pattern, name="ledger", on_give_up=lambda message, cause: None)(print)
        found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert ("django_outbox.W220" in found) is warns
