"""Create missing Kafka topics, and compare existing ones with the settings without changing them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, ResourceType  # type: ignore[attr-defined]  # they are exported, but not typed so

from django_outbox.brokers.kafka.client import Handshakes, error_name, new_client
from django_outbox.brokers.kafka.options import KafkaOptions, KafkaTopic
from django_outbox.brokers.kafka.publisher import BROKER_DOWN, TIMED_OUT, describe_error
from django_outbox.publishers.broker import BrokerUnavailable, Finding, State

#: The timeout in seconds for each request to the brokers.
_TIMEOUT: Final = 10.0
_SIZE_LIMIT: Final = "max.message.bytes"


def declare(
    topics: Iterable[KafkaTopic], options: KafkaOptions, *, dry_run: bool = False
) -> Iterator[Finding[KafkaTopic]]:
    """Create the missing topics, compare the existing ones, and yield the result for each.

    With ``dry_run``, missing topics are only reported.

    :raises BrokerUnavailable: If Kafka is unreachable.
    """
    with _admin(options) as admin:
        existing = {
            name: len(found.partitions)
            for name, found in admin.list_topics(timeout=_TIMEOUT).topics.items()
        }
        for topic in topics:
            if topic.name in existing:
                different = _difference(admin, topic, existing[topic.name])
                state = State.CONFLICT if different else State.EXISTS
                yield Finding(topic, state, different)
            elif dry_run:
                yield Finding(topic, State.MISSING)
            else:
                refusal = _create(admin, topic, options.replication_factor)
                yield Finding(topic, State.REFUSED if refusal else State.CREATED, refusal)


def size_limits(topics: Iterable[str], options: KafkaOptions) -> dict[str, int | None]:
    """Return the record size limit (``max.message.bytes``) of each of these topics.

    Missing topics are left out. A limit is None if the brokers do not report it. Raise
    ``BrokerUnavailable`` if Kafka is unreachable.
    """
    with _admin(options) as admin:
        existing = admin.list_topics(timeout=_TIMEOUT).topics
        limits = {
            name: _config(admin, name).get(_SIZE_LIMIT) for name in topics if name in existing
        }
    return {name: int(limit) if limit else None for name, limit in limits.items()}


@contextmanager
def _admin(options: KafkaOptions) -> Iterator[AdminClient]:
    """Yield an admin client. A Kafka error in the ``with`` block raises ``BrokerUnavailable``.

    An invalid ``CONFIG`` option raises ``ImproperlyConfiguredOutbox``.
    """
    handshakes = Handshakes()
    admin = new_client(AdminClient, options, options.admin_config() | {"error_cb": handshakes.note})
    try:
        yield admin
    except KafkaException as error:
        reason = describe_error(handshakes.cause_of(error, admin))
        raise BrokerUnavailable(f"Kafka at {options.address}: {reason}.") from None


def _config(admin: AdminClient, topic: str) -> dict[str, str | None]:
    """Return the topic's configuration, or an empty dict if this user may not read it."""
    resource = ConfigResource(ResourceType.TOPIC, topic)
    (answer,) = admin.describe_configs([resource], request_timeout=_TIMEOUT).values()
    try:
        return {name: entry.value for name, entry in answer.result().items()}
    except KafkaException as error:
        if error_name(error) in BROKER_DOWN | TIMED_OUT:
            raise
        return {}


def _difference(admin: AdminClient, topic: KafkaTopic, partitions: int) -> str:
    if topic.partitions not in (None, partitions):
        return f"it has {partitions} partitions, not {topic.partitions}"
    config = _config(admin, topic.name) if topic.config else {}
    return ", ".join(
        f"its {name} is {config[name]}, not {wanted}"
        for name, wanted in topic.config.items()
        if name in config and config[name] != wanted
    )


def _create(admin: AdminClient, topic: KafkaTopic, replication_factor: int | None) -> str:
    """Create the topic. Return an empty string if it now exists, or else the brokers' reason."""
    config = dict(topic.config)
    if topic.max_message_bytes:
        config[_SIZE_LIMIT] = str(topic.max_message_bytes)
    new = NewTopic(topic.name, topic.partitions or -1, replication_factor or -1, config=config)
    (answer,) = admin.create_topics([new], request_timeout=_TIMEOUT).values()
    try:
        answer.result()
    except KafkaException as error:
        name = error_name(error)
        if name in BROKER_DOWN | TIMED_OUT:
            raise
        return "" if name == "TOPIC_ALREADY_EXISTS" else describe_error(name)
    return ""
