"""The import path of the Kafka publisher, for use in ``OUTBOX["PUBLISHERS"]``."""

from django_outbox.brokers.kafka.publisher import KafkaPublisher

__all__ = ["KafkaPublisher"]
