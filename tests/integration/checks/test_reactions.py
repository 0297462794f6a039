"""The checks that ``on_give_up`` and the limits apply to all topics of their consumer."""

import pytest
from django.core import checks

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER


@pytest.mark.parametrize(
    ("pattern", "is_refused"), [("order.#", False), ("stock.#", True), ("#", True)]
)
@pytest.mark.parametrize(
    ("options", "check"),
    [
        ({"on_give_up": lambda message, cause: None}, "django_outbox.E220"),
        ({"max_rate": "5/s"}, "django_outbox.E221"),
        ({"max_concurrency": 2}, "django_outbox.E221"),
    ],
)
def test_a_check_refuses_an_option_that_cannot_apply(
    outbox_settings, pattern, is_refused, options, check
):
    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    outbox_settings(
        PUBLISHERS={"default": local, "database": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[("order.#", {"publisher": "database"}), ("#", {})],
    )
    with isolated_registry():
        consumer(pattern, name="ledger", **options)(print)
        found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert (check in found) is is_refused


@pytest.mark.parametrize("backend", ["locmem.LocMemPublisher", "rabbitmq.RabbitMQPublisher"])
def test_a_publisher_that_brings_the_consumer_nothing_is_no_reason(outbox_settings, backend):
    other = {"BACKEND": f"django_outbox.publishers.{backend}"}
    outbox_settings(
        PUBLISHERS={"default": other, "database": {"BACKEND": DATABASE_PUBLISHER}},
        ROUTES=[("order.#", {"publisher": "database"}), ("#", {})],
    )
    with isolated_registry():
        consumer("#", name="ledger", max_rate="5/s")(print)
        found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert "django_outbox.E221" not in found


def test_the_default_publisher_does_not_hide_a_queue(settings):
    queues = {"ledger": {"CONSUMERS": ["ledger"], "NEEDS_ORDER": False}}
    settings.OUTBOX = {"TOPOLOGY": {"QUEUES": queues}}
    with isolated_registry():
        consumer("#", name="ledger", max_rate="5/s", on_give_up=lambda message, cause: None)(print)
        found = {each.id for each in checks.run_checks(tags=["django_outbox"])}
    assert {"django_outbox.E220", "django_outbox.E221"} <= found
