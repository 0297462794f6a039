"""``manage.py outbox_requeue``: retry messages that have failed."""

from __future__ import annotations

from django_outbox.management.arguments import ActionCommand
from django_outbox.operations.messages.changes import REQUEUE


class Command(ActionCommand):
    """Makes dead messages pending again. With ``--status pending``, retries failing messages now."""

    help = (
        "Makes dead messages due now and resets their attempts. With --status pending, it"
        " retries failing messages now instead of after their backoff."
    )
    action, done = REQUEUE, "Requeued"
