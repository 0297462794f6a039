"""One small project for each kind of work, driven through its public functions and commands.

Each action does something to the product, and gives the answer to the specification. Relays and workers
are real, but run in the test's thread, and their brokers are in memory.
"""

import re
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache, cached_property
from io import StringIO
from types import SimpleNamespace
from uuid import UUID

from celery.worker import state as worker_state
from celery.worker.control import Panel
from django.core.management import load_command_class
from django.db import transaction

from django_outbox import Replace, Unique, cancel, enqueue
from django_outbox.conf import outbox_settings, with_durable_route
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import all_consumers
from django_outbox.contrib.celery import cancel_task, send_with_key
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.mover import store_dead_letter
from django_outbox.operations.prune import prune
from django_outbox.operations.stopping import stop
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.relay.loop import Relay
from django_outbox.transports import Worker, decode, encode
from django_outbox.transports.memory import InMemorySource
from tests.contract.model.recovery import specification
from tests.contract.model.recovery.snapshots import (
    aged,
    outline,
    read_tables,
    rows_of,
    with_topic,
    write_tables,
)
from tests.contract.model.recovery.specification import (
    BOOKS,
    CRASH,
    DEADLINE,
    DELAY,
    FAIL,
    MAIL,
    RETRY,
    SUCCEED,
    Report,
    Seen,
)
from tests.support.inline_worker import InlineWorker
from tests.testapp.models import LedgerEntry

KEY, QUEUE = "invoice:7", "invoices"
#: The topic or task of number 0, which operators select, and that of later work.
FIRST, LATER = "invoice.first", "invoice.later"
#: The product itself writes these words when the application cancels a message.
REASON = "cancelled by the application"
_DAY = 86_400
_COUNT = re.compile(
    r"^(?:Would (?:requeue|discard|replay)|Requeued|Discarded|Replayed) (\d+)", re.M
)


@cache
def _options(name, arguments):
    """Parse the arguments only once, because that takes longer than most commands."""
    return vars(
        load_command_class("django_outbox", name).create_parser("", name).parse_args(arguments)
    )


def _output(name, *arguments):
    output = StringIO()
    options = deepcopy(_options(name, arguments)) | {"skip_checks": True}
    load_command_class("django_outbox", name).execute(**options, stdout=output, stderr=output)
    return output.getvalue()


def command(*arguments):
    """Run a command after its dry run, and check that the two agree."""
    outputs = _output(*arguments, "--dry-run"), _output(*arguments)
    announced, count = (sum(map(int, _COUNT.findall(each))) for each in outputs)
    assert announced == count, f"the dry run counts {announced}, and the command {count}"
    return Report(count, outputs[0])


def book(handler, number):
    LedgerEntry.objects.create(account=handler, amount=number)


@dataclass
class Memory:
    """Everything that a sequence changes outside the database."""

    expected: specification.Work
    message_id: UUID | None = None
    task_id: str = ""
    queue: list = field(default_factory=list)
    """The messages that wait in the broker."""
    revokes: list = field(default_factory=list)
    """The broadcasts that the worker has been too busy to read."""


class Project:
    rules = specification.Work
    selection = ("--topic", FIRST)
    tables: dict
    memory: Memory
    behaviour = SUCCEED

    @property
    def expected(self):
        return self.memory.expected

    def do(self, action):
        """Take the action, read the tables, and compare them with the specification."""
        try:
            getattr(self, action)()
        finally:
            self.tables = read_tables()
        effects = rows_of(self.tables, LedgerEntry)
        seen = Seen(
            ledger=Counter((row["account"], row["amount"]) for row in effects),
            is_stored=bool(self._statuses(OutboxMessage)),
            is_dead="dead" in self._statuses(Delivery, StoredDeadLetter),
            is_discarded="discarded" in self._statuses(OutboxMessage, Delivery),
        )
        self.expected.compare(seen)

    def _statuses(self, *models):
        rows = [row for model in models for row in rows_of(self.tables, model)]
        return {row["status"] for row in rows if row["topic"].endswith(FIRST)}

    # The application.

    def _send(self, number, key, delay=None):
        delay = {"delay": delay} if delay else {}
        with transaction.atomic():
            return enqueue(LATER if number else FIRST, {"n": number}, key=key, **delay).key_outcome

    def send(self, **options):
        self._send(0, Unique(KEY), **options)
        self.memory.message_id = OutboxMessage.objects.get().message_id
        self.expected.send(is_scheduled="delay" in options, has_deadline="expires" in options)

    def schedule(self):
        self.send(delay=DELAY * _DAY)

    def cancel(self):
        self.expected.cancel(cancel(self.memory.message_id))

    def unique(self):
        self.expected.unique(self._send_later(Unique(KEY)))

    def replace(self):
        self.expected.replace(self._send_later(Replace(KEY)))

    def _send_later(self, key):
        """The key must see one topic. Number 0 has its own only so that commands can select it."""
        first = OutboxMessage.objects.filter(message_id=self.memory.message_id)
        topic = first.values_list("topic", flat=True).first() or ""
        first.update(topic=topic.replace(FIRST, LATER))
        try:
            return self._send(len(self.expected.later) + 1, key)
        finally:
            first.update(topic=topic)

    # Processes and time.

    def _handle(self, message):
        number = message.payload["n"]
        book(BOOKS, number)
        if number == 0 and self.behaviour != SUCCEED:
            raise RejectMessage("refused") if self.behaviour == FAIL else ValueError

    def _relay(self):
        if OutboxMessage.objects.pending().exists():
            Relay().drain()

    def publish(self):
        self._relay()
        self.expected.publish()

    def work(self, behaviour=SUCCEED):
        self.behaviour = behaviour
        self._work()
        self.expected.work(behaviour)

    def fail(self):
        self.work(FAIL)

    def retry(self):
        self.work(RETRY)

    def wait(self, days=8):
        tables = read_tables()
        write_tables(aged(tables, days), tables)
        self.expected.wait(days)

    def prune(self):
        prune()
        self.expected.prune(OutboxMessage.objects.filter(topic__endswith=FIRST).exists())

    def wait_and_prune(self):
        self.wait()
        self.prune()

    def finish(self):
        """Let everything run that still can, so that the ledger shows what the sequence has left."""
        self.wait(DELAY + 1)
        self.work()

    # Operators.

    @cached_property
    def _idle_commands(self):
        return {}

    def _command(self, *arguments):
        """Commands select only number 0. One that has done nothing is not repeated on the same rows of it."""
        key = arguments, outline(with_topic(self.tables, FIRST))
        if key in self._idle_commands:
            return self._idle_commands[key]
        report = command(*arguments)
        if not report.count and outline(read_tables()) == outline(self.tables):
            self._idle_commands[key] = report
        return report

    def _change(self, *arguments):
        return self._command(*arguments, *self.selection)

    def discard(self, *reason):
        statuses = ("--status", "pending", "--status", "dead")
        self.expected.discard(self._change("outbox_discard", *statuses, *reason))

    def discard_with_reason(self):
        self.discard("--reason", REASON)

    def restore(self):
        self.expected.restore(self._change("outbox_requeue", "--status", "discarded"))

    def requeue(self):
        self.expected.requeue(self._change("outbox_requeue"))

    def requeue_dead_letter(self):
        self.expected.requeue(self._command("outbox_dead_letters", "--requeue", "--all"))

    def replay(self):
        self.expected.replay(self._command("outbox_replay", *self.selection))

    def replay_by_id(self):
        report = self._command("outbox_replay", "--id", str(self.memory.message_id))
        self.expected.replay(report, by_id=True)

    def force(self):
        forced = ("--consumer", self.consumer, "--force")
        self.expected.force(self._command("outbox_replay", *forced, *self.selection))

    def stop(self):
        stop(self.memory.message_id, by="model", timeout=0)
        self.expected.stop()


class Calls(Project):
    rules = specification.Call
    selection = ("--task", FIRST)
    consumer = "celery-tasks"

    def __init__(self, fixture):
        # Without a keyring, the times in a stored call are in plaintext, and can be moved.
        fixture("settings").OUTBOX_ENCRYPTION = {}
        self.durable = fixture("durable")
        self.durable.app.conf.result_backend = "disabled"
        self.durable.app.control.broadcast = self._broadcast

        def run(task, number):
            behaviour = SUCCEED if number else self.behaviour
            if behaviour == RETRY:
                raise task.retry(countdown=DELAY * _DAY)
            if behaviour == FAIL:
                raise ValueError
            book(BOOKS, number)
            if behaviour == CRASH:
                raise SystemExit

        self.first, self.later = (self.durable.task(it, bind=True)(run) for it in (FIRST, LATER))
        store_consumers()

    def do(self, action):
        try:
            super().do(action)
        finally:
            wake_ups = [each.decode()[1] for each in self.durable.shop.take()]
            self.memory.queue += [each for each in wake_ups if "envelope" in each]

    def _send(self, number, key, delay=None, expires=None):
        call = (self.later if number else self.first).s(number)
        result, outcome = send_with_key(call.set(countdown=delay, expires=expires), key)
        self.memory.task_id = self.memory.task_id or result.id
        return outcome

    def send_with_deadline(self):
        self.send(expires=DEADLINE * _DAY)

    def cancel(self):
        self.expected.cancel(cancel_task(self.memory.task_id))

    def revoke(self):
        self.durable.app.AsyncResult(self.memory.task_id).revoke()
        self.expected.revoke()

    def _broadcast(self, command, arguments, **options):
        self.memory.revokes = [arguments]

    def _relay(self):
        if OutboxMessage.objects.pending().exists():
            Relay(settings=with_durable_route(outbox_settings())).drain()

    def _work(self):
        """A new worker reads the revokes and envelopes, however outdated, and then searches for calls."""
        worker_state.reset_state()
        worker_state.revoked.clear()
        self.durable.worker = worker = InlineWorker(self.durable.app)
        worker.outbox_main, worker.has_started = worker.main, True
        while self.memory.revokes:
            state = SimpleNamespace(app=worker.app, consumer=worker.consumer)
            Panel.data["revoke"](state, **self.memory.revokes.pop())
            worker.run_jobs()
        while self.memory.queue:
            worker.main.receive(self.memory.queue.pop(0), lambda: None, ())
            worker.run_jobs()
        self._relay()
        if Delivery.objects.open().update(offered_at=None):
            worker.search()
        self.durable.work()

    def crash(self):
        self.work(CRASH)

    def wait(self, days=8):
        """The broker loses its messages meanwhile, so only the database knows what is to be done."""
        self.memory.queue, self.memory.revokes = [], []
        super().wait(days)

    def requeue_by_id(self):
        report = self._command("outbox_requeue", "--id", str(self.memory.message_id))
        self.expected.requeue(report, by_id=True)


class Deliveries(Project):
    rules = specification.Delivered
    consumer = BOOKS

    def __init__(self, fixture):
        fixture("settings").OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}}}
        consumer("invoice.*", name=BOOKS, retry=[timedelta(DELAY)] * 5)(
            lambda message: self._handle(message)
        )
        store_consumers()

    def _work(self):
        self._relay()
        if Delivery.objects.open().exists():
            Worker(DatabaseSource(PollingClaimer(store_for(), all_consumers()))).handle_due()

    def _change(self, *arguments):
        only = ("--consumer", BOOKS) * self.expected.has_left_outbox
        return super()._change(*arguments, *only)

    def replay(self):
        super().replay()
        self.publish()


class QueuePublisher:
    """A transport as users write them, whose dead letters are kept in the table."""

    supports_concurrent_publish = False

    def __init__(self, alias, options):
        self._put, self.queue_names = options["PUT"], options["QUEUES"]

    def publish(self, messages):
        for each in messages:
            self._put(encode(each))
        return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]

    def requeue(self, queue, headers, body):
        self._put((headers, body))

    def create_source(self, *, queues, prefetch):
        return QueueSource(QUEUE)

    def probe(self):
        return ""

    def close(self):
        """There is no connection to close."""


class QueueSource(InMemorySource):
    def dead_letter(self, item, reason):
        store_dead_letter("default", item, reason)
        self.ack(item)


class OtherService(Project):
    rules = specification.Exported
    queues = ()

    def __init__(self, fixture):
        publisher = {"BACKEND": f"{__name__}.QueuePublisher", "QUEUES": self.queues}
        publisher["PUT"] = lambda message: self.memory.queue.append(message)
        fixture("settings").OUTBOX = {"PUBLISHERS": {"default": publisher}}

    def _work(self):
        self._relay()
        while self.memory.queue:
            book(BOOKS, decode(*self.memory.queue.pop(0)).payload["n"])


class Broker(OtherService):
    rules = specification.Queued
    queues = (QUEUE,)

    def __init__(self, fixture):
        super().__init__(fixture)
        consumer("invoice.*", name=MAIL)(lambda message: book(MAIL, message.payload["n"]))
        consumer("invoice.*", name=BOOKS)(lambda message: self._handle(message))

    def _work(self):
        self._relay()
        self._consume()

    def _consume(self):
        source = QueueSource(QUEUE)
        while self.memory.queue:
            source.send_raw(*self.memory.queue.pop(0))
        if Worker(source).handle_due():
            _output("outbox_dead_letters")  # A dead letter need not end before somebody looks.

    def wait_and_prune(self):
        """The queue is emptied first, because no inbox promises to outlast eight days in a broker."""
        self.behaviour = FAIL
        self._consume()
        self.expected.consume(FAIL)
        super().wait_and_prune()

    def finish(self):
        self.wait(DELAY + 1)
        self.prune()
        self.work()

    def requeue_dead_letter(self):
        self.expected.requeue_dead_letter(
            self._command("outbox_dead_letters", "--requeue", "--all")
        )

    def discard_dead_letter(self):
        report = self._command("outbox_dead_letters", "--discard", "--all", "--reason", REASON)
        self.expected.discard_dead_letter(report)
