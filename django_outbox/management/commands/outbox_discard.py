"""``manage.py outbox_discard``: mark messages as discarded, so that they are not published."""

from __future__ import annotations

from django_outbox.management.changing import ChangingCommand
from django_outbox.operations.messages.changes import DISCARD


class Command(ChangingCommand):
    """Discards dead messages, or pending messages if ``--status pending`` is given."""

    help = (
        "Discards dead messages, or pending messages with --status pending. Discarded"
        " messages are not published and no longer block later messages. With --consumer, it"
        " discards the deliveries of one consumer instead. outbox_requeue --status discarded undoes"
        " a discard, except that of a broker's dead letter."
    )
    action = DISCARD
    reason_help = "A note that is stored with the messages and in the audit log. Do not include personal data."
