"""``manage.py outbox_resume``: end the pause of a topic, a consumer or a queue."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_outbox.foundation.logs.names import with_kind
from django_outbox.management.arguments import not_empty
from django_outbox.management.pausing import PauseCommand
from django_outbox.operations.audit import Actor
from django_outbox.operations.pauses import resume


class Command(PauseCommand):
    """Ends the pauses of topics, consumers or queues."""

    help = (
        "Ends your pause of a topic, a consumer or a queue. Name it as outbox_pause lists it. The"
        " pauses of other operators stay in force, unless you add --paused-by."
    )
    verb = "Resume"

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--paused-by",
            action="append",
            type=not_empty,
            metavar="NAME",
            help="Also end this operator's pause. Can be repeated.",
        )

    def run(self, target: dict[str, str], by: Actor, options: dict[str, Any]) -> None:
        """Resume the topic, consumer or queue."""
        if not target:
            raise CommandError("Say what to resume, with --topic, --consumer, --queue or --task.")
        [(kind, name)] = target.items()
        paused_by = options["paused_by"] or ()
        if resume(**target, by=by, reason=options["reason"] or "", paused_by=paused_by):
            self.stdout.write(f"Resumed the {with_kind(kind, name)}.")
        else:
            self.stdout.write(f"The {with_kind(kind, name)} was not paused.")

    def finish(self) -> None:
        """List the remaining pauses, because they may still block the same messages."""
        for line in self.listing():
            self.stdout.write(f"Still paused: {line}")
