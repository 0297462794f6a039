"""Celery task calls that are stored in the outbox, and sent to the broker after the commit."""
