"""``manage.py outbox_calls``: list and resolve external requests whose outcome is unknown."""

from django_outbox.idempotency.command import Command

__all__ = ["Command"]
