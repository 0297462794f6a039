"""``manage.py outbox_requeue``: retry messages that have failed."""

from __future__ import annotations

from django_outbox.management.arguments import ActionCommand
from django_outbox.operations.changes import REQUEUE


class Command(ActionCommand):
    """Makes dead messages pending again. With ``--status pending``, retries failing messages now."""

    help = (
        "Makes dead messages pending again, due now, their attempts starting over; with --status"
        " pending those that wait for their next try due now."
    )
    action, done = REQUEUE, "Requeued"
