"""The public import path of ``ConsumerTask`` and ``ConsumerMixin``. See docs/howto/celery.md."""

from django_outbox.brokers.celery.task import ConsumerMixin, ConsumerTask

__all__ = ["ConsumerMixin", "ConsumerTask"]
