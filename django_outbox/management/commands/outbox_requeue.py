"""``manage.py outbox_requeue``: retry messages that have failed."""

from __future__ import annotations

from argparse import ArgumentParser

from django_outbox.management.changing import ChangingCommand
from django_outbox.operations.messages.changes import REQUEUE


class Command(ChangingCommand):
    """Makes dead messages pending again. With ``--status pending``, retries failing messages now."""

    help = (
        "Makes dead messages due now and resets their attempts. With --status pending, it"
        " retries failing messages now instead of after their backoff. With --consumer, it does the"
        " same for the deliveries of one consumer. With --status discarded, it undoes a discard."
    )
    action = REQUEUE

    def add_selection(self, parser: ArgumentParser) -> None:
        super().add_selection(parser)
        parser.add_argument(
            "--out-of-order",
            action="store_true",
            help="With --status discarded: also restore events that later ones of their aggregate have passed.",
        )
