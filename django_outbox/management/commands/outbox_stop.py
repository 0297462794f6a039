"""``manage.py outbox_stop``: end a running task or consumer."""

from __future__ import annotations

from argparse import ArgumentParser
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError

from django_outbox.databases import serving
from django_outbox.databases.outboxes import serving_message
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.foundation.logs.times import duration
from django_outbox.management.arguments import (
    add_database_argument,
    errors_in_words,
    full_ids,
    message_id,
    not_empty,
)
from django_outbox.management.output import OutboxCommand
from django_outbox.operations.audit import Actor
from django_outbox.operations.stopping import TIMEOUT, StopOutcome, stop


class Command(OutboxCommand):
    """Stops the handler of one message, and prints the outcome."""

    help = (
        "Interrupts a running task or consumer on the database transport, and never retries it."
        " Prints whether it was rolled back, may be partly done, or had finished."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "message_id",
            type=message_id,
            help="The id or short id of the message, or the id of the task's result.",
        )
        parser.add_argument(
            "--consumer",
            type=not_empty,
            metavar="NAME",
            help="The consumer to stop. Default: the message's only consumer, or its only running one.",
        )
        parser.add_argument(
            "--reason", type=not_empty, help="Why you are doing this. Do not include personal data."
        )
        parser.add_argument(
            "--timeout",
            action=Tuning,
            type=duration,
            default=timedelta(seconds=TIMEOUT),
            metavar="DURATION",
            help="How long to wait for the worker's answer, before exiting with code 3. Default: 10s.",
        )
        add_database_argument(parser)

    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        alias = options["database"]
        [wanted] = full_ids([options["message_id"]])
        with serving(alias) if alias else serving_message(wanted):
            outcome = stop(
                wanted,
                by=Actor.of_command(),
                reason=options["reason"] or "",
                consumer=options["consumer"],
                timeout=options["timeout"].total_seconds(),
            )
        text = f"Message {wanted}: {outcome.meaning}"
        if outcome is StopOutcome.REQUESTED:
            raise CommandError(f"{text} Run the command again to see the outcome.", returncode=3)
        self.stdout.write(text)
