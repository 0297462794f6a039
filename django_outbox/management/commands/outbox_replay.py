"""``manage.py outbox_replay``: send published messages again."""

from __future__ import annotations

from argparse import ArgumentParser
from collections import Counter
from typing import Any

from django.core.management.base import CommandError
from django.db.models import Q

from django_outbox.management.arguments import ActionCommand, MessageGroup
from django_outbox.operations.changes import REPLAY, Changed, Progress
from django_outbox.operations.replay_to_consumer import destination_of, replay_to_consumer
from django_outbox.operations.search import Search
from django_outbox.operations.selection import Selection
from django_outbox.routing import EVENT_KINDS


class Command(ActionCommand):
    """Makes published messages pending again, or sends them directly to a single consumer."""

    help = (
        "Sends published messages again, under the same message ids: to every consumer, through the"
        " relay, or with --new-consumer at once to that one's queue. A consumer skips what it has handled, but a"
        " Celery task runs again: calls of tasks are taken only by --id, --correlation-id or --topic 'celery-task.…'."
    )
    action, done = REPLAY, "Replayed"

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--new-consumer",
            metavar="NAME",
            default="",
            help="Send only to this consumer, or to this task of Celery. The rows stay as they are.",
        )
        parser.add_argument(
            "--queue",
            metavar="QUEUE",
            default="",
            help="With --new-consumer: its queue, where OUTBOX['TOPOLOGY'] does not tell.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if options["queue"] and not options["new_consumer"]:
            raise CommandError("--queue goes with --new-consumer NAME.")
        super().handle(*args, **options)

    def takes(self, selection: Selection, options: dict[str, Any]) -> Q:
        takes = super().takes(selection, options)
        # Task messages are never sent to a consumer, even if a filter selects them.
        return takes & Q(kind__in=EVENT_KINDS) if options["new_consumer"] else takes

    def apply(self, search: Search, progress: Progress, options: dict[str, Any]) -> Changed:
        name, queue = options["new_consumer"], options["queue"]
        if not name:
            return super().apply(search, progress, options)
        sent = replay_to_consumer(search, name, queue=queue, progress=progress)
        self._say_not_taken(sent.not_taken, name)
        return Changed(sent.sent)

    def groups(
        self, found: Counter[MessageGroup], options: dict[str, Any]
    ) -> Counter[MessageGroup]:
        name, queue = options["new_consumer"], options["queue"]
        if not name:
            return found
        with destination_of(name, queue) as destination:
            taken = Counter(
                {group: n for group, n in found.items() if destination.takes(group.topic)}
            )
        self._say_not_taken(found.total() - taken.total(), name)
        return taken

    def _say_not_taken(self, number: int, name: str) -> None:
        if number:
            self.stderr.write(f"{number:,} are of topics that {name!r} does not take.")
