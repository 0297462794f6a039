"""The import path of the Celery publisher, for use in ``OUTBOX["PUBLISHERS"]``."""

from django_outbox.brokers.celery.publisher import CeleryPublisher

__all__ = ["CeleryPublisher"]
