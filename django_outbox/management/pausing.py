"""What the commands ``outbox_pause`` and ``outbox_resume`` share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, ClassVar

from django_outbox.foundation.logs.times import with_zone
from django_outbox.management.arguments import (
    add_database_argument,
    database_errors_in_words,
    not_empty,
    outbox_errors_in_words,
    task_name,
    topic_pattern,
)
from django_outbox.management.outboxes import in_each_outbox, refuse_shared
from django_outbox.management.output import OutboxCommand
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import Pause, PauseKind
from django_outbox.operations.audit import Actor
from django_outbox.operations.messages.task_names import consumer_of_task, patterns_of_task
from django_outbox.operations.pauses import active_pauses
from django_outbox.operations.pauses.status import other_pauses
from django_outbox.operations.pauses.targets import caveat_of


class PauseCommand(OutboxCommand, ABC):
    """The base class of a command that acts on topics, consumers or queues."""

    verb: ClassVar[str]

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        what = parser.add_mutually_exclusive_group()
        what.add_argument(
            "--topic",
            action="append",
            type=topic_pattern,
            metavar="PATTERN",
            help=f"{self.verb} this topic, or the topics of this pattern. Can be repeated.",
        )
        what.add_argument(
            "--consumer",
            action="append",
            type=not_empty,
            metavar="NAME",
            help=f"{self.verb} this consumer. Can be repeated.",
        )
        what.add_argument(
            "--queue",
            action="append",
            type=not_empty,
            metavar="NAME",
            help=f"{self.verb} this RabbitMQ or Kafka queue, with all of its consumers. Can be repeated.",
        )
        what.add_argument(
            "--task",
            action="append",
            type=task_name,
            metavar="NAME",
            help=f"{self.verb} this Django task, durable Celery task or consumer task. Can be repeated.",
        )
        parser.add_argument(
            "--reason", type=not_empty, help="Why you are doing this. Do not include personal data."
        )
        parser.add_argument(
            "--by",
            type=not_empty,
            metavar="NAME",
            help="Who is doing this. The default is the operating system's user and host.",
        )
        add_database_argument(parser)

    @in_each_outbox
    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        refuse_shared(Pause)
        with outbox_errors_in_words():
            actor = Actor.of_command()
            for each in self.targets(options) or [{}]:
                self.run(each, replace(actor, name=options["by"] or actor.name), options)
            self.finish()

    def targets(self, options: dict[str, Any]) -> list[dict[str, str]]:
        """Return a target for ``run()`` for each topic, consumer and queue that the options name."""
        named = [(kind, name) for kind in PauseKind.values for name in options[kind] or ()]
        for task in options["task"] or ():
            if consumer := consumer_of_task(task):
                named.append(("consumer", consumer))
            else:
                named += [("topic", each) for each in patterns_of_task(fitting_topic(task))]
        return [{kind: name} for kind, name in dict.fromkeys(named)]

    def finish(self) -> None:
        """Write what follows the results of ``run()``."""
        return

    @abstractmethod
    def run(self, target: dict[str, str], by: Actor, options: dict[str, Any]) -> None:
        """Pause or resume the target.

        ``target`` has one entry, such as ``{"topic": "invoice.*"}``, or is empty if the command
        line names no target. ``by`` identifies the operator, for the audit log.
        """

    def listing(self) -> Iterator[str]:
        """Yield the lines that describe the active pauses."""
        for each in active_pauses():
            end = f" until {with_zone(each.ends_at)}" if each.ends_at else ""
            yield f"{each}  since {with_zone(each.paused_at)}{end}  {each.paused_by}: {each.reason}"
            if problem := caveat_of(each):
                yield f"  Warning: {problem}"
        yield from (each.summary for each in other_pauses())
