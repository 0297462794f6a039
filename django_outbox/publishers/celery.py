"""The import path of the Celery publisher, for use in ``OUTBOX["PUBLISHERS"]``."""

from django_outbox.brokers.celery.events.publisher import CeleryPublisher

__all__ = ["CeleryPublisher"]
