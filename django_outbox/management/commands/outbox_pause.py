"""``manage.py outbox_pause``: pause a topic, a consumer or a queue, or list the pauses."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_outbox.databases import outbox_alias
from django_outbox.foundation.logs.names import with_kind
from django_outbox.foundation.logs.times import duration, moment_or_age, with_zone
from django_outbox.management.pausing import PauseCommand
from django_outbox.models import PauseKind
from django_outbox.operations.audit import Actor
from django_outbox.operations.pauses import pause, pauses_of, still_paused_text
from django_outbox.operations.pauses.status import pause_warnings
from django_outbox.operations.pauses.targets import held_topics


class Command(PauseCommand):
    """Pauses topics, consumers or queues, or lists the active pauses if none is given."""

    help = (
        "Pauses a topic, a consumer or a queue until outbox_resume is run or the given time has"
        " passed. Without options, lists what is paused."
    )
    verb = "Pause"

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        end = parser.add_mutually_exclusive_group()
        end.add_argument(
            "--for",
            type=duration,
            metavar="DURATION",
            help="Resume automatically after this time, such as 30m or 2h.",
        )
        end.add_argument(
            "--until",
            type=moment_or_age,
            metavar="TIME",
            help="Resume automatically at this time, such as 2030-01-31T08:00.",
        )

    def targets(self, options: dict[str, Any]) -> list[dict[str, str]]:
        """Return the targets. If one of several cannot be paused, refuse before any is."""
        targets = super().targets(options)
        for target in targets[1:]:  # pause() checks the first one before it changes anything.
            [(kind, name)] = target.items()
            held_topics(PauseKind(kind), name.strip(), outbox_alias())
        return targets

    def run(self, target: dict[str, str], by: Actor, options: dict[str, Any]) -> None:
        """Pause a topic, consumer or queue, and warn about running processes that ignore the pause.

        ``target`` says what to pause, such as ``{"topic": "invoice.issued"}``, and ``by`` is the
        operator. If ``target`` is empty, list the active pauses instead.
        """
        until = options["until"] if options["for"] is None else options["for"]
        if not target:
            if options["reason"] or until is not None:
                raise CommandError(
                    "Say what to pause, with --topic, --consumer, --queue or --task."
                )
            for line in list(self.listing()) or ["Nothing is paused."]:
                self.stdout.write(line)
            return
        if not options["reason"]:
            raise CommandError("Say why, with --reason. Other operators will see it.")
        stored = pause(**target, by=by, reason=options["reason"], until=until)
        end = with_zone(stored.ends_at) if stored.ends_at else "it is resumed"
        self.stdout.write(f"Paused the {with_kind(stored.kind, stored.name)} until {end}.")
        if others := [each for each in pauses_of(stored.kind, stored.name) if each != stored]:
            self.stdout.write(still_paused_text(others))
        for warning in pause_warnings(stored):
            self.stderr.write(f"Warning: {warning}")
