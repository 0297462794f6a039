"""``manage.py outbox_discard``: mark messages as discarded, so that they are not published."""

from __future__ import annotations

from argparse import ArgumentParser

from django_outbox.management.arguments import ActionCommand
from django_outbox.operations.changes import DISCARD


class Command(ActionCommand):
    """Discards dead messages, or pending messages if ``--status pending`` is given."""

    help = (
        "Discards dead messages, and with --status pending those that nobody shall receive. What they"
        " blocked goes on."
    )
    action, done = DISCARD, "Discarded"

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--reason", default="", help="Kept with the messages. Write no personal data into it."
        )
