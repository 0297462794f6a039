"""What a delivery report of Kafka's client means for its message."""

from uuid import uuid4

import pytest

from django_outbox.brokers.kafka import publisher
from django_outbox.brokers.kafka.publisher import ENDS_PRODUCER, receipt_of
from django_outbox.publishers.base import Outcome

MEANS = {
    "": Outcome.CONFIRMED,
    "UNKNOWN_TOPIC_OR_PART": Outcome.REJECTED,
    "INVALID_RECORD": Outcome.REJECTED,
    "MSG_SIZE_TOO_LARGE": Outcome.REJECTED,
    "NOT_ENOUGH_REPLICAS": Outcome.POSTPONED,
    "LEADER_NOT_AVAILABLE": Outcome.POSTPONED,
    "_ALL_BROKERS_DOWN": Outcome.BROKER_DOWN,
    "_FATAL": Outcome.BROKER_DOWN,
    "_MSG_TIMED_OUT": Outcome.POSTPONED,
    "OUT_OF_ORDER_SEQUENCE_NUMBER": Outcome.POSTPONED,
    "AN_ERROR_OF_TOMORROW": Outcome.FAILED,
}


@pytest.mark.parametrize(("error", "outcome"), MEANS.items())
def test_what_an_error_means(error: str, outcome: Outcome) -> None:
    assert receipt_of(uuid4(), error, is_down=False).outcome is outcome


def test_a_time_out_is_an_outage_where_the_broker_is_away() -> None:
    assert receipt_of(uuid4(), "_TIMED_OUT", is_down=True).outcome is Outcome.BROKER_DOWN


def test_a_missing_topic_is_unroutable() -> None:
    assert receipt_of(uuid4(), "_UNKNOWN_TOPIC", is_down=False).is_unroutable
    assert not receipt_of(uuid4(), "INVALID_RECORD", is_down=False).is_unroutable


def test_every_name_is_one_that_the_client_knows() -> None:
    client = pytest.importorskip("confluent_kafka")
    known = {name for name in vars(client.KafkaError) if name.isupper()}
    assert known >= publisher.REJECTED | publisher.BROKER_DOWN | ENDS_PRODUCER
    assert known >= publisher.PARTITION_DOWN
