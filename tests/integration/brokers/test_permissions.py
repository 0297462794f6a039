"""What a user of RabbitMQ has to be allowed for each command: no more than the page says."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from io import StringIO
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit, urlunsplit

import pika
import pytest
from django.core.management import call_command

from django_outbox.brokers.rabbitmq.options import ConnectionOptions, read_connection_options
from django_outbox.brokers.rabbitmq.source import ConsumerOptions, RabbitMQSource
from django_outbox.brokers.rabbitmq.topology import declare, topology
from django_outbox.consumers import Consumer
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import OutboxMessage
from django_outbox.publishers.broker import State
from tests.support.journeys import consume, produce, relay_all
from tests.support.plants import Plant, plant, reason_of
from tests.support.publishing import make_message
from tests.support.rabbitmq import Broker, rabbitmqctl
from tests.support.services import do_without, session_name
from tests.support.threads import elsewhere, wait_until

__all__ = ["plant"]

PAGE = (Path(__file__).parents[3] / "docs/howto/rabbitmq.md").read_text("utf-8")
ROWS = re.findall(r"^\| `(outbox_\w+)`.*?\|(.*?)\|(.*?)\|(.*?)\|$", PAGE, re.MULTILINE)
RIGHTS = {command: cells for command, *cells in ROWS}

UrlWith = Callable[..., str]


@pytest.fixture(scope="module")
def user() -> Iterator[str]:
    """A user of the broker without any right."""
    name = session_name()
    if not rabbitmqctl("add_user", name, "secret"):
        do_without("rabbitmqctl cannot make a user")
    yield name
    rabbitmqctl("delete_user", name)


@pytest.fixture
def url_with(rabbitmq: Broker, user: str) -> UrlWith:
    """The URL of the user, who is given rights to configure, write and read."""

    def allow(*patterns: str) -> str:
        parts = urlsplit(rabbitmq.url)
        assert rabbitmqctl("set_permissions", "-p", parts.path[1:], user, *patterns)
        location = f"{user}:secret@{rabbitmq.host}:{rabbitmq.port}"
        return urlunsplit(parts._replace(netloc=location))

    return allow


def connection_to(url: str) -> ConnectionOptions:
    connection, _problems = read_connection_options({"URL": url}, "the test")
    assert connection is not None
    return connection


def listed(command: str, plant: Plant) -> list[str]:
    """The patterns in the command's row, for the names of this test."""
    return [
        "^({})$".format("|".join(re.findall("`(.+?)`", cell)))
        .replace("domain.events", plant.exchange)
        .replace("ledger", plant.queue)
        for cell in RIGHTS[command]
    ]


@pytest.mark.slow
def test_the_relay_publishes_with_the_rights_that_are_listed(
    database, plant, url_with, outbox_settings
):
    url = url_with(*listed("outbox_relay", plant))
    publisher = {**plant.outbox["PUBLISHERS"]["default"], "URL": url}
    outbox_settings(PUBLISHERS={"default": publisher})
    produce()
    relay_all()
    assert OutboxMessage.objects.get().status == "published"


@pytest.mark.slow
def test_the_topology_is_declared_with_the_rights_that_are_listed(plant, url_with):
    plant.remove()
    connection = connection_to(url_with(*listed("outbox_topology", plant)))
    states = {finding.state for finding in declare(plant.topology, connection)}
    assert states == {State.CREATED, State.BOUND}


@pytest.mark.slow
def test_without_the_right_to_declare_nobody_is_told_to_delete_what_exists(plant, url_with):
    connection = connection_to(url_with("^$", ".*", ".*"))
    states = {finding.state for finding in declare(plant.topology, connection)}
    assert states == {State.REFUSED, State.BOUND}


@pytest.mark.slow
def test_events_are_consumed_with_the_rights_that_are_listed(
    database, plant, url_with, outbox_settings
):
    """RabbitMQ 4 does not say whether the queues exist that this user may not touch."""
    outbox_settings(**plant.outbox)
    plant.publish(make_message())
    plant.connection = connection_to(url_with(*listed("outbox_consume", plant)))
    fail = Mock(side_effect=LookupError)
    consume(plant, Consumer(name="ledger", patterns=("#",), handler=fail, max_attempts=2), calls=2)
    plant.wait_for_dead(1)
    [(properties, _)] = plant.broker.take(plant.dead_letter_queue)
    assert "LookupError" in reason_of(properties)


@pytest.mark.slow
@pytest.mark.parametrize("may_bind", [True, False])
def test_a_worker_binds_a_new_topic_if_it_may_and_starts_anyway(
    database, rabbitmq, url_with, outbox_settings, request, may_bind
):
    plant = Plant(rabbitmq, TYPE="classic", BINDINGS=["order.placed"])
    request.addfinalizer(plant.remove)
    url = rabbitmq.url if may_bind else url_with("^$", "^$", f"^{plant.queue}")
    plant.settings["QUEUES"][plant.queue]["BINDINGS"] += ["order.paid", "order.cancelled"]
    outbox_settings(TOPOLOGY={**plant.settings, "URL": url})
    ledger = Consumer(name="ledger", patterns=("#",), handler=Mock())
    options = ConsumerOptions((plant.queue,), (ledger,), topology(), connection_to(url))
    received = []
    with closing(RabbitMQSource(options)) as source:
        wait_until(lambda: source.fetch(1, 0.05) or source.bindings, "it has subscribed")
        assert list(source.bindings.values()) == [may_bind] * 3
        for topic in ("order.cancelled", "order.placed"):
            plant.send(b"{}", pika.BasicProperties(), topic)

        def has_the_last() -> bool:
            received.extend(each.handle.routing_key for each in source.fetch(2, 0.05))
            return "order.placed" in received

        wait_until(has_the_last, "the old topic is received")
    assert ("order.cancelled" in received) == may_bind


@pytest.mark.slow
def test_a_consumer_that_may_not_read_its_queue_ends_and_names_the_right(database, plant, url_with):
    plant.connection = connection_to(url_with("^$", ".*", "^$"))
    with pytest.raises(ImproperlyConfiguredOutbox, match=rf"{plant.queue}.*permission to read"):
        consume(plant, Consumer(name="ledger", patterns=("#",), handler=Mock()))


@pytest.mark.slow
def test_a_classic_queue_that_somebody_reads_alone_is_waited_for(database, rabbitmq, caplog):
    """RabbitMQ refuses with the code that a missing permission has, which would end the consumer."""
    plant, handled = Plant(rabbitmq, TYPE="classic"), Mock()
    tag = rabbitmq.channel.basic_consume(plant.queue, lambda *_: None, exclusive=True)
    consuming = elsewhere(
        lambda: consume(plant, Consumer(name="ledger", patterns=("#",), handler=handled))
    )
    wait_until(lambda: "in exclusive use" in caplog.text, "it was refused")
    rabbitmq.channel.basic_cancel(tag)
    plant.publish(make_message())
    consuming.result(60)
    handled.assert_called_once()
    plant.remove()


@pytest.mark.slow
def test_dead_letters_are_requeued_with_the_rights_that_are_listed(
    plant, url_with, outbox_settings
):
    plant.send_to_queue(b"{}", pika.BasicProperties(delivery_mode=2), plant.dead_letter_queue)
    plant.wait_for_dead(1)
    url = url_with(*listed("outbox_dead_letters", plant))
    outbox_settings(TOPOLOGY={**plant.settings, "URL": url})
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    wait_until(lambda: plant.broker.count(plant.queue) == 1, "it is back in the work queue")
