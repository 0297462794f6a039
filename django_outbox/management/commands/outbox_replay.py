"""``manage.py outbox_replay``: send published messages again."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError
from django.db.models import Q

from django_outbox.conf import has_durable_setting, outbox_settings
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.base import chunks
from django_outbox.logs.names import shown_name
from django_outbox.management.arguments import (
    ActionCommand,
    ProgressLine,
    SkippedRows,
    outbox_errors_in_words,
)
from django_outbox.management.dead_deliveries import replay_warnings
from django_outbox.messages.routing import DURABLE_CONSUMER, Kind
from django_outbox.models import OutboxMessageQuerySet, Status
from django_outbox.operations.messages.changes import REPLAY, Changed, Progress
from django_outbox.operations.messages.forgotten import (
    Include,
    ageing_warning,
    is_ageing,
    partly_text,
    skipped_among,
)
from django_outbox.operations.messages.replay_to_consumer import (
    destination_of,
    forced_consumer,
    kinds_for,
    plain_queue_advice,
    replay_to_consumer,
    replayable_to,
    skipped_for,
    taken_among_received,
)
from django_outbox.operations.messages.replayed_steps import overlap_among
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.task_names import consumer_of_task, is_call

_DURABLE = (
    f"The calls of durable tasks are replayed only with --consumer {DURABLE_CONSUMER} --force, which"
    " repeats their effects. To run a failed call again, use outbox_dead_letters --requeue."
)


class Command(ActionCommand):
    """Makes published messages pending again, or sends them directly to a single consumer."""

    help = (
        "Sends published messages again with the same message ids. By default the relay"
        " sends them to all consumers. With --consumer, they go only to that consumer."
        " Consumers skip messages that they have already handled, unless you add --force."
        " Celery tasks run again, so task messages are included only if you select them with"
        " --id, --correlation-id or --topic 'celery-task.…'. The same applies to incoming webhooks."
        " E-mail is sent again only if you select it with --id or --topic 'django-mail.…'."
        " Durable tasks run again only with --consumer celery-tasks --force."
    )
    action, done = REPLAY, "Replayed"
    including = "To accept a repeat, add --include-forgotten."

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--consumer",
            metavar="NAME",
            default="",
            help="Send only to this consumer or Celery task. The outbox rows are not changed.",
        )
        parser.add_argument(
            "--new-consumer",
            metavar="NAME",
            default="",
            help="Like --consumer, for a consumer that has handled none of the messages. If it belongs"
            " to another service, it gets old messages too.",
        )
        parser.add_argument(
            "--include-forgotten",
            action="store_true",
            help="Also send the messages that are so old that an inbox may have forgotten handling"
            " them. Their effects may be repeated.",
        )
        parser.add_argument(
            "--force",
            action="store_true",
            help="With --consumer: run the handler again for messages that it has already handled."
            " Its effects are repeated.",
        )
        parser.add_argument(
            "--queue",
            metavar="QUEUE",
            default="",
            help="With --consumer or --new-consumer: the consumer's queue, if OUTBOX['TOPOLOGY']"
            " does not define it.",
        )

    @outbox_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        if len({options["consumer"], options["new_consumer"]} - {"", None}) > 1:
            raise CommandError("--consumer and --new-consumer name different consumers. Give one.")
        options["include"] = _included(options)
        is_narrowed = options["topic"] or options["message_ids"]
        options["is_chosen"] = bool(options["new_consumer"] and is_narrowed)
        options["new_consumer"] = options["new_consumer"] or options["consumer"]
        if options["queue"] and not options["new_consumer"]:
            if options["queue"] in outbox_settings().celery.plain_queues:
                raise CommandError(plain_queue_advice([options["queue"]]))
            raise CommandError("--queue can only be used with --new-consumer NAME.")
        if options["force"] and not options["new_consumer"]:
            raise CommandError("--force can only be used with --consumer NAME.")
        if options["force"]:
            forced_consumer(options["new_consumer"], options["queue"])
        super().handle(*args, **options)

    def run(self, selection: Selection, progress: ProgressLine, options: dict[str, Any]) -> None:
        if options["new_consumer"] == DURABLE_CONSUMER and options["force"]:
            takes = self.takes(selection, options)
            overlap = overlap_among(selection.search(takes))
            options = options | {"left_out": overlap.covered + overlap.held}
            takes = self.takes(selection, options)
            for line in (*replay_warnings(selection.search(takes)), *overlap.warnings()):
                self.stdout.write(line)
        if replayable := replayable_to(options["new_consumer"], is_named=selection.names_ids):
            calls = selection.search(is_call(options["new_consumer"]), ~replayable)
            if number := sum(len(batch.matches) for batch in calls.batches()):
                self.stdout.write(
                    f"Calls that are left out, because they are unfinished, were revoked or have expired: {number:,}."
                )
        if options["include"] is Include.NONE and not is_registered(options["new_consumer"] or ""):
            ageing = selection.search(self.takes(selection, options), is_ageing()).batches()
            if warning := ageing_warning(it.topic for batch in ageing for it in batch.matches):
                self.stdout.write(warning)
        self._partly = 0
        super().run(selection, progress, options | {"is_named": selection.names_ids})
        if self._partly:
            self.stdout.write(partly_text(self._partly))

    def describe(self, selection: Selection, options: dict[str, Any]) -> str:
        which = super().describe(selection, options)
        if name := options["new_consumer"]:
            which += f", only to {shown_name(name)}" + ", forced" * options["force"]
        return f"{which}, including forgotten ones" if options["include_forgotten"] else which

    def takes(self, selection: Selection, options: dict[str, Any]) -> Q:
        takes = super().takes(selection, options)
        if options["new_consumer"] == DURABLE_CONSUMER:
            takes = Q(status=Status.PUBLISHED)
        # Task messages are never sent to a consumer, even if a filter selects them.
        name = options["new_consumer"]
        if not name:
            return takes
        takes &= replayable_to(name, is_named=selection.names_ids)
        if left_out := options.get("left_out"):
            takes &= ~Q(database_for(outbox_alias()).has_pk_in(left_out))
        return takes & Q(kind__in=kinds_for(name, options["queue"], force=options["force"]))

    def apply(self, search: MessageSearch, progress: Progress, options: dict[str, Any]) -> Changed:
        name, queue = options["new_consumer"], options["queue"]
        if not name:
            done = REPLAY.apply(search, progress=progress, include=options["include"])
            self._partly += done.partly
            self.say_not_taken(done.unhandled, options)
            return done
        sent = replay_to_consumer(
            search,
            name,
            queue=queue,
            force=options["force"],
            include=options["include"],
            is_named=options["is_named"],
            is_chosen=options["is_chosen"],
            progress=progress,
        )
        self.say_not_taken(sent.not_taken, options)
        return Changed(sent.sent, forgotten=sent.forgotten, discarded=sent.discarded)

    def skipped(self, ids: list[int], options: dict[str, Any]) -> SkippedRows:
        name, queue, include = options["new_consumer"], options["queue"], options["include"]
        skipped = SkippedRows(set(), set(), set())
        for chunk in chunks(ids):
            rows = every_message().filter(id__in=chunk)
            if name:
                taken = _taken_among(rows, options)
                skipped.not_taken.update(set(chunk) - taken)
                rows = every_message().filter(id__in=taken)
            found = (
                skipped_for(name, queue, rows, include) if name else skipped_among(rows, include)
            )
            self._partly += found.partly
            pks = rows.values_list("id", flat=True)
            skipped.forgotten.update(pks.filter(message_id__in=found.forgotten))
            skipped.discarded.update(pks.filter(message_id__in=found.discarded))
            skipped.not_taken.update(pks.filter(message_id__in=found.unhandled))
        return skipped

    def _say_nothing_matches(self, selection: Selection, options: dict[str, Any]) -> None:
        super()._say_nothing_matches(selection, options)
        may_be_meant = options["new_consumer"] in ("", DURABLE_CONSUMER) and not options["force"]
        if consumers := list(filter(None, map(consumer_of_task, selection.tasks))):
            self.stdout.write(
                f"To replay events to a consumer task, use --consumer {consumers[0]}."
            )
        elif may_be_meant and has_durable_setting():
            self.stdout.write(_DURABLE)

    def say_not_taken(self, number: int, options: dict[str, Any]) -> None:
        if not number:
            return
        name = options["new_consumer"]
        if not name:
            self.stderr.write(f"Skipped {number:,} received events that no consumer handles.")
            return
        text = f"Skipped {number:,} with topics that {shown_name(name)!r} does not handle."
        if is_registered(name) and not consumer_named(name).patterns and not options["is_chosen"]:
            text += (
                " It has no topics, so it gets only the received events that it has had. To give it"
                " others, use --new-consumer with --topic or --id."
            )
        self.stderr.write(text)


def _taken_among(rows: OutboxMessageQuerySet, options: dict[str, Any]) -> set[int]:
    """Return the primary keys of the messages that the named consumer takes."""
    name = options["new_consumer"]
    found = list(rows.only("id", "message_id", "topic", "kind"))
    topics = {each.message_id: each.topic for each in found if each.kind == Kind.RECEIVED}
    received = taken_among_received(name, topics, is_chosen=options["is_chosen"])
    with destination_of(name, options["queue"]) as destination:
        own = {it.id for it in found if it.kind != Kind.RECEIVED and destination.takes(it.topic)}
    return own | {each.id for each in found if each.message_id in received}


def _included(options: dict[str, Any]) -> Include:
    if options["include_forgotten"] or options["force"]:
        return Include.ALL
    return Include.UNSEEN if options["message_ids"] or options["new_consumer"] else Include.NONE
