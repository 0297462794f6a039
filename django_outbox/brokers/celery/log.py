"""The logger of the Celery integration, under the name of its public module."""

from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.contrib.celery")
