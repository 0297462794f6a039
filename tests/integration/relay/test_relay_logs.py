"""What outbox_relay lets be heard of the broker's client library."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.management.process import console_log
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from tests.support.rabbitmq import Node
from tests.support.relay_children import rabbitmq_outbox
from tests.support.threads import Worker, wait_until

PIKA = logging.getLogger("pika")


@pytest.fixture
def nobody_listens(database: Any, settings: Any) -> Iterator[None]:
    with socket.socket() as silent:  # bound and not listening: it refuses every connection
        silent.bind(("127.0.0.1", 0))
        url = f"amqp://127.0.0.1:{silent.getsockname()[1]}/%2F"
        settings.OUTBOX = rabbitmq_outbox(url, "domain.events")
        with transaction.atomic():
            enqueue("invoice.issued", {})
        yield
    PIKA.setLevel(logging.NOTSET)


def heard(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name.startswith(name)]


def relay_once() -> None:
    with pytest.raises(CommandError, match="published"):
        call_command("outbox_relay", "--once")


def test_an_outage_logs_one_line_from_the_relay_and_none_from_pika(
    nobody_listens: None, caplog: pytest.LogCaptureFixture
) -> None:
    relay_once()
    assert heard(caplog, "pika") == []
    (line,) = heard(caplog, "django_outbox.relay")
    assert "The broker of 'default' is down" in line
    assert PIKA.level == logging.NOTSET


def test_pikas_log_lines_appear_if_the_project_sets_a_level_for_its_logger(
    nobody_listens: None, caplog: pytest.LogCaptureFixture
) -> None:
    PIKA.setLevel(logging.ERROR)
    relay_once()
    assert heard(caplog, "pika") != []
    assert PIKA.level == logging.ERROR


def test_log_lines_go_to_the_console_only_if_the_project_has_no_log_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Stream:
        text = ""

        def write(self, text: str) -> None:
            self.text += text

    stream = Stream()
    logger = logging.getLogger("django_outbox")
    with console_log(stream, 1):
        logger.info("The project has a handler.")
    assert stream.text == ""
    monkeypatch.setattr(logger, "propagate", False)
    with console_log(stream, 1):
        logger.debug("Not asked for.")
        logger.info("Nobody else logs this.")
    assert "INFO Nobody else logs this." in stream.text
    assert "Not asked" not in stream.text
    assert not logger.handlers


def test_a_relay_logs_a_wrong_broker_password_at_start_up_without_showing_it(
    database: Any, rabbitmq_node: Node, settings: Any, caplog: pytest.LogCaptureFixture
) -> None:
    url = rabbitmq_node.broker.url.replace("guest:guest", "guest:mistaken")
    settings.OUTBOX = rabbitmq_outbox(url, "domain.events")
    stop = StopFlag()
    relay = Worker(Relay().run, stop)
    wait_until(lambda: "refused the user name" in caplog.text, "it says so")
    stop.set()
    relay.result()
    opened = [
        each.getMessage()
        for each in caplog.records
        if getattr(each, "event", "") == "breaker_opened"
        and f":{rabbitmq_node.port}:" in each.getMessage()  # of this broker, not of another test's
    ]
    assert len(opened) == 1, opened
    assert f"127.0.0.1:{rabbitmq_node.port}" in opened[0]
    assert "password" in opened[0]
    assert "mistaken" not in caplog.text
