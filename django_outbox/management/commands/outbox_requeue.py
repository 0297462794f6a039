"""``manage.py outbox_requeue``: give messages that failed another try."""

from __future__ import annotations

from django_outbox.management.arguments import ActionCommand
from django_outbox.operations.changes import REQUEUE


class Command(ActionCommand):
    """Makes dead messages pending, and with ``--status pending`` retrying ones due now."""

    help = (
        "Makes dead messages pending again, due now, their attempts starting over; with --status"
        " pending those that wait for their next try due now."
    )
    action, done = REQUEUE, "Requeued"
