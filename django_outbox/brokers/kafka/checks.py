"""System checks for the ``CONFIG`` option of Kafka publishers.

The messages name properties but never their values.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.brokers.kafka.options import KafkaOptions, properties, read_options, where
from django_outbox.brokers.kafka.publisher import KafkaPublisher
from django_outbox.conf import outbox_settings
from django_outbox.publishers.registry import publisher_class

_FALSE: Final = ("false", "f", "0")
#: For each client property, the values that keep the delivery guarantees, and what goes wrong with
#: any other value.
_SAFE_VALUES: Final[Mapping[str, tuple[tuple[str, ...], str]]] = {
    "partitioner": (
        ("murmur2_random", "murmur2"),
        (
            "the events of one aggregate can end up in different partitions and lose their order. 'random'"
            " ignores the key, and the other partitioners disagree with Java clients, with Debezium, and with"
            " relays that use the default"
        ),
    ),
    "auto.offset.reset": (
        ("earliest", "smallest", "beginning"),
        (
            "a new consumer group, or one whose offsets have expired, does not receive the events that are"
            " already in Kafka"
        ),
    ),
    "isolation.level": (
        ("read_committed",),
        "consumers also handle events from Kafka transactions that other producers have aborted",
    ),
    "offset.store.method": (
        ("broker",),
        "the processes of a consumer group do not share their offsets",
    ),
    "allow.auto.create.topics": (
        _FALSE,
        (
            "a misspelt topic is created, and nobody reads its events. A missing dead-letter topic is created"
            " with the brokers' default retention, and Kafka then deletes old dead letters"
        ),
    ),
    "delivery.report.only.error": (
        _FALSE,
        "the relay never learns that a message was delivered, and publishes it again and again",
    ),
    "test.mock.num.brokers": (
        ("0",),
        "messages are sent to a mock cluster inside the process and are lost",
    ),
}
_OFFSETS: Final = "an offset is committed only after its event was handled"
#: For each client property that has no effect in CONFIG, the reason.
_IGNORED: Final = {
    "group.id": "the consumer group is the name of the queue",
    "enable.auto.commit": _OFFSETS,
    "auto.commit.enable": _OFFSETS,
    "enable.auto.offset.store": _OFFSETS,
    "error_cb": "the outbox handles the client's errors itself",
    # CONFIG refuses these names, so they get here only in another spelling, such as "topic.acks".
    **dict.fromkeys(("acks", "request.required.acks"), "every in-sync replica must confirm"),
    **dict.fromkeys(
        ("delivery.timeout.ms", "message.timeout.ms"), "the option CONFIRM_TIMEOUT sets it"
    ),
}


def check_config(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report Kafka client properties in ``CONFIG`` that are unsafe or ignored."""
    timeout = outbox_settings().consumers.consumer_timeout.total_seconds()
    for alias, options in _kafka_publishers():
        for written, name, value in properties(options.config):
            place = f"{where(alias)}['CONFIG'] sets {written!r}"
            if consequence := _consequence(name, str(value).strip().lower(), timeout):
                yield weakened_guarantee(place, consequence)
            elif name in _IGNORED and not _agrees(name, str(value).strip().lower()):
                yield ignored_property(place, _IGNORED[name])


def _kafka_publishers() -> Iterator[tuple[str, KafkaOptions]]:
    """Yield the alias and the options of each Kafka publisher whose options are valid."""
    for alias, config in outbox_settings().publishers.items():
        try:
            backend: object = publisher_class(config.backend)
        except ImportError:
            continue
        is_kafka = isinstance(backend, type) and issubclass(backend, KafkaPublisher)
        if is_kafka and (options := read_options(alias, config.options)[0]):
            yield alias, options


def _agrees(name: str, value: str) -> bool:
    """Return whether an ignored property only asks for what the outbox does anyway."""
    if name.endswith("acks"):
        return value in ("all", "-1")
    return _IGNORED[name] == _OFFSETS and value in _FALSE


def _consequence(name: str, value: str, consumer_timeout: float) -> str:
    """Return what can go wrong if a client property has this value, or "" if it is safe."""
    if name == "max.poll.interval.ms" and value.isdecimal():
        return (
            "Kafka gives an event to a second process before OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT'] is"
            " over, while its handler may still be running"
            if int(value) < consumer_timeout * 1000
            else ""
        )
    safe, consequence = _SAFE_VALUES.get(name, ((), ""))
    return "" if value in safe else consequence


def weakened_guarantee(place: str, consequence: str) -> checks.Warning:
    return checks.Warning(
        f"{place} to a value that weakens a guarantee: {consequence}.",
        hint="Remove the property. If you need it, add this check's id to SILENCED_SYSTEM_CHECKS.",
        id="django_outbox.W075",
    )


def ignored_property(place: str, reason: str) -> checks.Error:
    return checks.Error(
        f"{place}, which has no effect, because {reason}.",
        hint="Remove the property.",
        id="django_outbox.E076",
    )
