"""``manage.py outbox_replay``: send published messages again."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from django.core.management.base import CommandError

from django_outbox.conf import has_durable_setting, has_receive_setting, outbox_settings
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.foundation.logs.names import shown_name
from django_outbox.management.actions import ActionCommand, Part
from django_outbox.management.arguments import (
    add_filters,
    aggregate_hint,
    outbox_errors_in_words,
    selection_from,
)
from django_outbox.messages.counts import NAMED_NUMBERS, read_ranges
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.operations.audit import described
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.replay_memory import remembering
from django_outbox.operations.messages.replay_to_consumer import (
    FORGET_BY_HAND,
    forced_consumer,
    plain_queue_advice,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import consumer_of_task
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.replays import Receiver, select_replay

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
        " --id, --correlation-id or --topic 'celery-task.…'. The same applies to incoming webhooks,"
        " unless you name their consumer."
        " E-mail is sent again only if you select it with --id or --topic 'django-mail.…'."
        " Durable tasks run again only with --consumer celery-tasks --force."
    )
    action = REPLAY

    _receiver: Receiver | None

    def add_selection(self, parser: ArgumentParser) -> None:
        add_filters(parser, REPLAY.statuses, "Enqueued or sent")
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
            "--numbers",
            metavar="SERIES:NUMBERS",
            default="",
            help="With --consumer: select the events that this queue's receiver reports as missing."
            " Copy the value from its report.",
        )
        parser.add_argument(
            "--include-forgotten",
            action="store_true",
            help="Also send the messages that are so old that an inbox may have forgotten handling"
            " them, or that were sent under a former SOURCE. Their effects may be repeated.",
        )
        parser.add_argument(
            "--out-of-order",
            action="store_true",
            help="Also send an event if its consumer or queue has already had a later one of its aggregate.",
        )
        parser.add_argument(
            "--force",
            action="store_true",
            help="With --consumer: run the handler again for messages that it has already handled."
            " Its effects are repeated, except for requests of once_outside().",
        )
        parser.add_argument(
            "--repeat-requests",
            action="store_true",
            help="With --force: make the successful requests of once_outside() again, with new"
            " idempotency keys.",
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
        self._receiver = _receiver_in(options)
        super().handle(*args, **options)

    @remembering()
    def run(self) -> None:
        receiver = self._receiver
        selection = replace(selection_from(self.options, REPLAY.statuses), with_sent=True)
        consent = replace(Consent.implied_by(selection), out_of_order=self.options["out_of_order"])
        if self.options["include_forgotten"] or self.options["force"]:
            consent = replace(consent, forgotten=Include.ALL)
        elif self.options["new_consumer"]:
            consent = replace(consent, forgotten=Include.UNSEEN)
        logged = described(selection)
        if receiver:
            logged += f", only to {shown_name(receiver.name)}"
        if self.options["force"]:
            logged += ", forced"
        if self.options["repeat_requests"]:
            logged += ", repeating requests"
        if self.options["include_forgotten"]:
            logged += ", including forgotten ones"
        if consent.out_of_order:
            logged += ", out of order"
        selected, warnings = select_replay(
            selection, consent, receiver, self.progress.looked_through
        )
        self.say(warnings)
        part = Part(selected, f"({selection.describe()})")
        if not self.carry_out([part], selection.message_ids, logged):
            self.say([f"Nothing to replay: no message matches ({selection.describe()})."])
            self.say(self._advice(selection))
            self.say(aggregate_hint(selection))

    def unhandled_text(self, number: int) -> str:
        if self._receiver is None:
            return super().unhandled_text(number)
        name = self._receiver.name
        text = f"{number:,} with topics that {shown_name(name)!r} does not handle."
        has_no_topics = is_registered(name) and not consumer_named(name).patterns
        if has_no_topics and not self._receiver.is_chosen:
            text += (
                " It has no topics, so it gets only the received events that it has had. To give it"
                " others, use --new-consumer with --topic or --id."
            )
        return text

    def _advice(self, selection: Selection) -> Iterator[str]:
        """Yield what the operator may have meant, after nothing has matched."""
        may_mean_calls = self._receiver is None or self._receiver.name == DURABLE_CONSUMER
        if selection.numbers:
            yield (
                "Another sender or tenant has these numbers, or they or their events have been pruned."
                " If the events are still stored, select them with --since."
            )
        elif consumers := list(filter(None, map(consumer_of_task, selection.tasks))):
            yield f"To replay events to a consumer task, use --consumer {consumers[0]}."
        elif may_mean_calls and not self.options["force"] and has_durable_setting():
            yield _DURABLE
        elif self.options["force"] and selection.names_ids and not has_receive_setting():
            yield f"If another service sent the event, replay it there without --force. {FORGET_BY_HAND}"


def _check_numbers(named: str, queue: str) -> None:
    match = NAMED_NUMBERS.fullmatch(named)
    if not (match and read_ranges(match[2])):
        raise CommandError("--numbers is incomplete. Copy it from the receiver's report.")
    if queue not in outbox_settings().celery.plain_queues:
        raise CommandError(
            "--numbers needs --consumer with a queue that has a list in OUTBOX['CELERY']['SEND_TO']."
            " Run the command in the sender."
        )


def _receiver_in(options: dict[str, Any]) -> Receiver | None:
    """Return the one consumer that the options name, or raise an error if they do not fit together."""
    if len({options["consumer"], options["new_consumer"]} - {"", None}) > 1:
        raise CommandError("--consumer and --new-consumer name different consumers. Give one.")
    if options["repeat_requests"] and not options["force"]:
        raise CommandError("--repeat-requests can only be used with --consumer NAME --force.")
    name = options["new_consumer"] or options["consumer"]
    queue = options["queue"]
    if options["numbers"]:
        _check_numbers(options["numbers"], name)
    if name:
        if options["force"]:
            forced_consumer(name, queue)
        is_new = bool(options["new_consumer"])
        is_chosen = is_new and bool(options["topic"] or options["message_ids"])
        return Receiver(
            name, queue, options["force"], is_chosen, is_new, options["repeat_requests"]
        )
    if queue in outbox_settings().celery.plain_queues:
        raise CommandError(plain_queue_advice([queue]))
    if queue:
        raise CommandError("--queue can only be used with --new-consumer NAME.")
    if options["force"]:
        raise CommandError("--force can only be used with --consumer NAME.")
    return None
