"""The import path of the RabbitMQ publisher, for use in ``OUTBOX["PUBLISHERS"]``."""

from django_outbox.brokers.rabbitmq.publisher import RabbitMQPublisher

__all__ = ["RabbitMQPublisher"]
