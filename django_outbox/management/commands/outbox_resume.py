"""``manage.py outbox_resume``: end the pause of a topic, a consumer or a queue."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError

from django_outbox.foundation.logs.names import with_kind
from django_outbox.management.pausing import PauseCommand
from django_outbox.operations.audit import Actor
from django_outbox.operations.pauses import resume


class Command(PauseCommand):
    """Ends the pauses of topics, consumers or queues."""

    help = (
        "Resumes a topic, a consumer or a queue that was paused. Name it as outbox_pause lists it."
    )
    verb = "Resume"

    def run(self, target: dict[str, str], by: Actor, options: dict[str, Any]) -> None:
        """Resume the topic, consumer or queue."""
        if not target:
            raise CommandError("Say what to resume, with --topic, --consumer, --queue or --task.")
        [(kind, name)] = target.items()
        if resume(**target, by=by, reason=options["reason"] or ""):
            self.stdout.write(f"Resumed the {with_kind(kind, name)}.")
        else:
            self.stdout.write(f"The {with_kind(kind, name)} was not paused.")

    def finish(self) -> None:
        """List the remaining pauses, because they may still block the same messages."""
        for line in self.listing():
            self.stdout.write(f"Still paused: {line}")
