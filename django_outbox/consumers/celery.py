"""The public import path of ``ConsumerTask`` and ``ConsumerMixin``. See docs/consumers.md."""

from django_outbox.brokers.celery.task import ConsumerMixin, ConsumerTask

__all__ = ["ConsumerMixin", "ConsumerTask"]
