"""The pages about RabbitMQ say what the code does."""

from __future__ import annotations

import re
import zlib
from pathlib import Path

import pytest

from django_outbox.brokers.rabbitmq.options import ConnectionOptions, read_connection_options
from django_outbox.brokers.rabbitmq.publisher import DEFAULT_CONFIRM_TIMEOUT, OPTIONS
from django_outbox.brokers.rabbitmq.topology import topology
from django_outbox.conf import settings_problems
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.messages.amqp import HEADERS_BYTES, bucket_of, header_problem
from django_outbox.messages.cloudevents import ATTRIBUTES, PREFIXES
from django_outbox.publishers.rabbitmq import RabbitMQPublisher
from tests.support.pages import set_up

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/howto/rabbitmq.md").read_text("utf-8")
WIRE = (ROOT / "docs/reference/wire-format.md").read_text("utf-8")
OF_PUBLISHER = PAGE.partition("## Publisher options")[2].partition("\n#")[0]
ROWS = dict(re.findall(r"^\| `([A-Z_]+)` \| ([^|]+) \|", OF_PUBLISHER, re.MULTILINE))


def test_the_first_screen_has_valid_settings_and_every_command(settings, monkeypatch):
    screen = "\n".join(PAGE.splitlines()[:45])
    monkeypatch.setenv("OUTBOX_BROKER_URL", "amqp://mq.example.com/billing")
    shown = {"INSTALLED_APPS": []}
    exec(set_up() + re.findall(r"```python\n(.*?)```", screen, re.DOTALL)[0], shown)
    settings.OUTBOX = shown["OUTBOX"]
    with isolated_registry():
        consumer("payment.received", name="ledger.payments")(lambda message: None)
        assert settings_problems() == []
        assert topology().work_queue("ledger").patterns == ("payment.received",)
    commands = re.findall(r"manage.py (\w+)", screen)
    assert commands == ["migrate", "outbox_topology", "outbox_relay", "outbox_consume"]


def test_every_option_has_its_row_and_no_other_is_shown():
    assert set(ROWS) == set(OPTIONS)


@pytest.mark.parametrize(
    "key", ["HEARTBEAT", "SOCKET_TIMEOUT", "STACK_TIMEOUT", "BLOCKED_CONNECTION_TIMEOUT"]
)
def test_the_defaults_are_the_real_ones(key):
    assert float(ROWS[key].strip("` ")) == getattr(ConnectionOptions(()), key.lower())


def test_the_longest_publish_is_the_one_that_is_promised():
    publisher = RabbitMQPublisher("default", {"URL": "amqp://mq", "EXCHANGE": "events"})
    assert publisher._options.longest_publish == 29
    assert "29 s" in PAGE
    assert f"{DEFAULT_CONFIRM_TIMEOUT.total_seconds():.0f} s" in ROWS["CONFIRM_TIMEOUT"]


def test_the_urls_shown_can_be_read():
    shown = re.findall(r"amqps?://[\w.:@/%-]+[\w]", PAGE)
    assert len(shown) >= 3
    for url in shown:
        assert read_connection_options({"URL": url.replace(":port", "")}, "X")[1] == [], url


def test_every_attribute_has_its_row_and_no_other_is_shown():
    table = WIRE.partition("## Attributes")[2].partition("## AMQP properties")[0]
    assert set(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == set(ATTRIBUTES)
    assert set(re.findall(r"^ce-(\w+):", WIRE, re.MULTILINE)) == set(ATTRIBUTES)


def test_the_bucket_that_is_shown_is_the_one_of_the_aggregate():
    (aggregate_id,) = re.findall(r"^ce-partitionkey: +(\w+)$", WIRE, re.MULTILINE)
    assert f"\n{bucket_of(aggregate_id)}: true\n" in WIRE
    (formula,) = re.findall(r"^f\"x-outbox.*$", WIRE, re.MULTILINE)
    assert eval(formula, {"zlib": zlib}) == bucket_of(aggregate_id)


def test_the_prefixes_that_are_read_are_shown_in_their_order():
    positions = [WIRE.partition("## Reading")[2].index(f"`{prefix}`") for prefix in PREFIXES]
    assert positions == sorted(positions)


def test_the_names_that_are_shown_as_taken_are_taken():
    section = WIRE[WIRE.index("\n- CloudEvents") :].partition("\n## ")[0]
    taken = [name.replace("…", "queue") for name in re.findall(r"`([^`]+)`", section)]
    assert len(taken) == 15
    for name in taken:
        assert header_problem(f"{name}x" if name.startswith(("ce", "cl")) else name, "x")


def test_the_limit_of_all_headers_is_the_one_that_is_shown():
    assert f"{HEADERS_BYTES // 1024} KiB" in " ".join(WIRE.split())
