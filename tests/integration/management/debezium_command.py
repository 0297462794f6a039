"""Run ``outbox_debezium``, and read what it prints."""

from __future__ import annotations

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

KAFKA = {
    "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
    "SERVERS": ["one:9092", "two:9092"],
    "TOPICS": {"invoice.*": "invoices", "#": "others"},
    "CONFIG": {
        "security.protocol": "sasl_ssl",
        "sasl.mechanism": "PLAIN",
        "sasl.password": "tell-nobody",
    },
}
BY_DEBEZIUM = [("#", {"published_by": "debezium"})]


def run(*arguments: str) -> str:
    out = StringIO()
    call_command("outbox_debezium", *arguments, stdout=out)
    return out.getvalue()


def properties(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines())


def checked() -> list[str]:
    """What is wrong, by the first line of each."""
    out = StringIO()
    with pytest.raises(CommandError):
        call_command("outbox_debezium", "--check", stdout=out)
    return [line[7:] for line in out.getvalue().splitlines() if line.startswith("WRONG")]


def remedy(beginning: str) -> str:
    """The SQL that is advised for what begins so."""
    out = StringIO()
    with pytest.raises(CommandError):
        call_command("outbox_debezium", "--check", stdout=out)
    lines = out.getvalue().splitlines()
    at = next(n for n, line in enumerate(lines) if line[7:].startswith(beginning))
    return lines[at + 1].strip()
