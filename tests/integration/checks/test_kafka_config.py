"""The system checks for a Kafka publisher's CONFIG, and commands that meet a CONFIG the client refuses."""

import pytest
from django.core import checks
from django.core.management import CommandError, call_command

pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")

from django_outbox.brokers.kafka.options import GroupQueue, valid_options
from django_outbox.brokers.kafka.source import KafkaSource
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.operations.monitoring.backlog import read_brokers
from tests.support.ports import free_port

CHECK_IDS = ("django_outbox.W075", "django_outbox.E076")
NEW_PROTOCOL = {"group.protocol": "consumer", "session.timeout.ms": 6000}


@pytest.fixture
def configure(outbox_settings):
    def with_config(config):
        options = {
            "SERVERS": f"127.0.0.1:{free_port()}",
            "TOPICS": "events",
            "QUEUES": {"ledger": {"BINDINGS": ["#"]}},
            "CONFIG": {"sasl.password": "hush", **config},
        }
        backend = "django_outbox.publishers.kafka.KafkaPublisher"
        outbox_settings(PUBLISHERS={"default": {"BACKEND": backend, **options}})
        return valid_options("default", options)

    return with_config


def warnings():
    found = checks.run_checks(tags=["django_outbox"])
    assert "hush" not in str(found)
    return [each for each in found if each.id in CHECK_IDS]


@pytest.mark.parametrize(
    ("config", "check_id", "named"),
    [
        ({"partitioner": "random"}, "django_outbox.W075", "partitioner"),
        ({"topic.partitioner": "consistent_random"}, "django_outbox.W075", "topic.partitioner"),
        ({"auto.offset.reset": "LATEST"}, "django_outbox.W075", "auto.offset.reset"),
        (
            {"default.topic.config": {"auto.offset.reset": "end"}},
            "django_outbox.W075",
            "auto.offset.reset",
        ),
        ({"isolation.level": "read_uncommitted"}, "django_outbox.W075", "isolation.level"),
        ({"delivery.report.only.error": True}, "django_outbox.W075", "delivery.report.only.error"),
        ({"max.poll.interval.ms": 50_000}, "django_outbox.W075", "max.poll.interval.ms"),
        ({"group.id": "mine"}, "django_outbox.E076", "group.id"),
        ({"enable.auto.offset.store": True}, "django_outbox.E076", "enable.auto.offset.store"),
        ({"topic.acks": 1}, "django_outbox.E076", "topic.acks"),
    ],
)
def test_a_harmful_property_is_named(configure, config, check_id, named):
    configure(config)
    [found] = warnings()
    assert (found.id, found.level) == (
        check_id,
        checks.ERROR if ".E" in check_id else checks.WARNING,
    )
    assert repr(named) in found.msg


@pytest.mark.parametrize(
    "config",
    [
        {"partitioner": "murmur2_random", "auto.offset.reset": "Smallest"},
        {"isolation.level": "read_committed", "allow.auto.create.topics": False},
        {"group.protocol": "CONSUMER"},
        {"enable.auto.commit": False, "topic.acks": "all"},
        {"session.timeout.ms": 6000, "compression.type": "lz4"},
    ],
)
def test_harmless_properties_cause_no_warning(configure, config):
    configure(config)
    assert warnings() == []


def test_a_property_that_causes_a_warning_is_still_used(configure):
    options = configure({"partitioner": "random", "auto.offset.reset": "latest"})
    assert options.producer_config()["partitioner"] == "random"
    assert options.consumer_config("ledger", 60)["auto.offset.reset"] == "latest"


def test_readers_name_the_property_that_the_consumer_refuses(configure):
    source = KafkaSource(configure(NEW_PROTOCOL), GroupQueue("ledger"), "OUTBOX")
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"session\.timeout\.ms"):
        source.fetch(1, 0)
    with pytest.raises(CommandError, match=r"session\.timeout\.ms"):
        call_command("outbox_dead_letters")
    assert read_brokers().dead_letters == {"ledger.dead": None}


def test_outbox_topology_names_the_property_that_the_client_refuses(configure):
    configure({"compresion.type": "lz4"})
    with pytest.raises(CommandError, match=r"compresion\.type"):
        call_command("outbox_topology")
