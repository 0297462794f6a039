"""``manage.py outbox_consume``: run consumers on messages from the database or from a broker."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from django.core.management.base import CommandError

import django_outbox.producer.enqueuing  # noqa: F401 - handlers need it, within their time limits
from django_outbox import __version__
from django_outbox.conf import DATABASE_PUBLISHER, outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers, consumer_named
from django_outbox.databases import database_for, supports_deliveries
from django_outbox.deliveries.destinations import (
    database_publishers,
    delivering_publishers,
)
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.runners import (
    Runner,
    drain_together,
    registered_runners,
    run_together,
)
from django_outbox.deliveries.workers import DeliveryWorkers, Workers
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.pika import quiet_pika
from django_outbox.management.arguments import (
    database_errors_in_words,
    outbox_errors_in_words,
)
from django_outbox.management.outboxes import Outboxes, add_databases_argument, served_aliases
from django_outbox.management.process import (
    ProcessCommand,
    add_metrics_arguments,
    add_prune_argument,
    celery_wakers,
    console_log,
    metrics_port,
    positive,
    pruners,
    recording_history,
    refuse_unpublished,
    relays_for,
    task_consumer,
)
from django_outbox.messages.routing import DURABLE_TASKS
from django_outbox.observers import untraced
from django_outbox.operations.deploying import refuse_to_start
from django_outbox.operations.receivers import broker_queues
from django_outbox.publishers.registry import receiver_for
from django_outbox.relay.creating import create_relay
from django_outbox.relay.health import LivenessFile
from django_outbox.relay.loop import Relay
from django_outbox.relay.runner import RelayRunner
from django_outbox.runtime.child import Child
from django_outbox.runtime.limits import process
from django_outbox.runtime.recycling import Quota
from django_outbox.runtime.reloading import reloader_pid, run_with_reloader
from django_outbox.runtime.stop import StopFlag, stop_on_signals, stop_with_parent
from django_outbox.runtime.supervisor import Supervisor
from django_outbox.runtime.waiting import reporting_waits
from django_outbox.transports.worker import Worker, share_drain, share_process

if TYPE_CHECKING:
    from django_outbox.brokers.rabbitmq.topology import WorkQueue

#: A process may prefetch at most this many times ``--max-messages`` from RabbitMQ.
_MOST_RETURNED: Final = 4


class Command(ProcessCommand):
    """Runs consumers until SIGTERM or SIGINT, then finishes and acknowledges the current messages."""

    help = (
        "Runs this project's consumers and Django tasks on deliveries from the database, or with"
        " --queue on messages from RabbitMQ or Kafka."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--queue",
            action="append",
            help="The broker's queue to receive from. Can be repeated. On Kafka, give exactly one"
            " consumer group. Without this option, the command runs deliveries from the database.",
        )
        parser.add_argument(
            "--publisher",
            default="",
            metavar="ALIAS",
            help="Receive from the broker of this publisher. Default: the broker in TOPOLOGY, or"
            " else the broker of the 'default' publisher.",
        )
        parser.add_argument(
            "--consumers",
            action="append",
            default=[],
            help="Comma-separated names of the consumers to run. Can be repeated. Default: all consumers.",
        )
        tasks = parser.add_mutually_exclusive_group()
        tasks.add_argument(
            "--tasks",
            nargs="*",
            action="extend",
            metavar="QUEUE",
            help="Run only Django tasks from the database, and the consumers that --consumers"
            " names. Name the task queues to use, or none for all queues.",
        )
        tasks.add_argument("--no-tasks", action="store_true", help="Do not run Django tasks.")
        parser.add_argument(
            "--relay",
            action="store_true",
            help="Also run a relay in this process, and the senders of optional apps such as"
            " webhooks. A small deployment then needs no other process.",
        )
        parser.add_argument(
            "--processes",
            action=Tuning,
            type=positive,
            metavar="NUMBER",
            help="Run this many worker processes under a supervisor, which replaces each one that"
            " ends. Default: the command works in its own process.",
        )
        parser.add_argument(
            "--concurrency",
            action=Tuning,
            type=positive,
            default=1,
            metavar="THREADS",
            help="How many handlers each process runs at the same time, in threads for each outbox."
            " Default: 1.",
        )
        parser.add_argument(
            "--max-messages",
            action=Tuning,
            type=positive,
            metavar="NUMBER",
            help="Recycle a process after this many messages. Failed attempts count too. Without"
            " --processes, the command exits with code 0, and the process manager must restart it.",
        )
        parser.add_argument(
            "--max-memory",
            action=Tuning,
            type=positive,
            metavar="MEGABYTES",
            help="Recycle a process, as --max-messages does, if it has more resident memory than"
            " this after a message.",
        )
        parser.add_argument(
            "--reload",
            action="store_true",
            help="Restart when the project's code changes. This is for development.",
        )
        parser.add_argument(
            "--once", action="store_true", help="Handle the messages that are due, then exit."
        )
        add_databases_argument(parser)
        parser.add_argument(
            "--prefetch",
            action=Tuning,
            type=int,
            default=100,
            help="How many messages to fetch in advance, per queue or partition of a broker."
            " Default: 100.",
        )
        parser.add_argument(
            "--liveness-file",
            action=Tuning,
            type=Path,
            metavar="PATH",
            help="A file that is updated between messages while the command runs, and deleted"
            " when it stops.",
        )
        add_prune_argument(parser)
        add_metrics_arguments(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        _refuse_unusable(options)
        with (
            outbox_errors_in_words(),
            console_log(self.stderr, options["verbosity"]),
            quiet_pika(),
        ):
            if options["reload"] and reloader_pid() is None:
                run_with_reloader()
                return
            with closing(LivenessFile(options["liveness_file"])) as on_turn:
                self._start(options, on_turn)

    def _start(self, options: Mapping[str, Any], on_turn: Callable[[], object]) -> None:
        aliases = served_aliases(options)
        quota = Quota(options["max_messages"], options["max_memory"])
        workers = _workers(aliases, options, quota, on_turn)  # Nothing is connected yet.
        first = workers.workers[0]
        names = ", ".join(consumer.name for consumer in first.consumers) or "no consumer"
        self.stderr.write(_introduction(first, options))
        sources = ", ".join(dict.fromkeys(each.source.name for each in workers.workers))
        self.stderr.write(f"Receiving from {sources} for {names}.")
        if options["processes"] is None:
            with metrics_port(options), _stop(options) as stop:
                self._work(aliases, workers, options, stop)
            return

        def work(child: Child) -> None:
            quota.is_replaced_at_once = child.may_linger
            process.stop = child.stop if _loses_nothing_by_exiting(first) else None
            with database_errors_in_words(), outbox_errors_in_words():
                self._work(aliases, _workers(aliases, options, quota, on_turn), options, child.stop)

        with metrics_port(options, of_children=True) as metrics:
            size = options["processes"], options["concurrency"]
            supervisor = Supervisor(*size, work, metrics, has_leases=_uses_database(options))
            supervisor.outboxes = len(aliases)
            with _stop(options, supervisor.kill) as stop:
                supervisor.run(stop)

    def _work(
        self, aliases: Sequence[str], workers: Workers, options: Mapping[str, Any], stop: StopFlag
    ) -> None:
        workers.owns_process, outboxes = True, Outboxes(aliases)
        for alias in aliases:
            database_for(alias).notice_lost_server()
        refuse_to_start(aliases)
        with untraced(), reporting_waits(stop), recording_history(aliases), ExitStack() as stack:
            relays: Mapping[str, Relay] = {}
            others: list[Runner] = []
            if options["relay"]:
                relays = stack.enter_context(relays_for(aliases, create_relay))
                others += outboxes.runners(
                    lambda it: [
                        RelayRunner(relays[it]),
                        *registered_runners(it),
                        *celery_wakers(it),
                    ]
                )
            if not isinstance(workers, DeliveryWorkers):
                from django_outbox.operations.dead_letters.mover import movers

                others += movers()
            elif relays:
                workers.store_consumers()
            others += outboxes.runners(partial(pruners, options))
            if not options["once"]:
                run_together([workers, *others], stop)
                return
            drain_together([*others, workers], stop)
            self.stdout.write(f"Attempted {message_count_text(workers.count)}.")
            if stop.is_set and not workers.is_spent:
                raise CommandError(f"Stopped by {stop.reason} before everything was handled.")
            outboxes.refuse_failures(workers.failures)
            refuse_unpublished(relays.values())


def _introduction(worker: Worker, options: Mapping[str, Any]) -> str:
    """Return the line with which the command starts: its version, its size and its queues."""
    parts = [f"processes: {options['processes'] or 1}", f"threads each: {options['concurrency']}"]
    if options["queue"]:
        parts.append(f"queues: {', '.join(options['queue'])}")
    elif any(each.is_django_task for each in worker.consumers):
        parts.append(f"task queues: {', '.join(options['tasks'] or ['all'])}")
    if options["relay"]:
        parts.append("with a relay")
    return f"django_outbox {__version__} ({'; '.join(parts)})"


def _refuse_unusable(options: Mapping[str, Any]) -> None:
    for name in ("processes", "reload"):
        if options[name] and options["once"]:
            raise CommandError(f"--{name} keeps the command running. Remove it, or remove --once.")
    if options["processes"] and not hasattr(os, "fork"):
        raise CommandError(
            "--processes needs fork(). On this system, start the command repeatedly."
        )
    if options["max_memory"] and sys.platform == "win32":
        raise CommandError("--max-memory does not work on Windows. Use --max-messages.")


def _stop(
    options: Mapping[str, Any], before_exit: Callable[[], object] = lambda: None
) -> AbstractContextManager[StopFlag]:
    parent = reloader_pid() if options["reload"] else None
    return stop_on_signals(before_exit) if parent is None else stop_with_parent(parent)


def _workers(
    aliases: Sequence[str], options: Mapping[str, Any], quota: Quota, on_turn: Callable[[], object]
) -> Workers:
    names = [name.strip() for name in ",".join(options["consumers"]).split(",") if name.strip()]
    if _uses_database(options):
        return DeliveryWorkers(
            aliases,
            _selected(names, options),
            task_queues=options["tasks"] or (),
            concurrency=options["concurrency"],
            quota=quota,
            on_turn=on_turn,
        )
    if options["tasks"] is not None or options["no_tasks"]:
        raise CommandError(
            "--tasks and --no-tasks apply only to the database transport. With a broker, select"
            " the work with --queue and --consumers."
        )
    queues, publisher = options["queue"] or [], options["publisher"]
    receiver = partial(receiver_for, queues, names, publisher=publisher, on_turn=on_turn)
    try:
        first = receiver(options["prefetch"])
    except ImproperlyConfiguredOutbox as error:
        if queues or publisher:
            raise
        if not supports_deliveries():
            raise CommandError(
                "On MongoDB, consumers run without a broker in outbox_relay, through the local"
                f" publisher. To receive from a broker, pass --queue. {error}"
            ) from error
        raise CommandError(
            f"To run consumers without a broker, add a publisher with the backend {DATABASE_PUBLISHER!r} to"
            f" OUTBOX['PUBLISHERS']. To receive from a broker, pass --queue. {error}"
        ) from error
    _refuse_unordered(first)
    prefetch = _prefetch(first, options)
    if _counts_ordered_messages(first):
        # A copy would reset a message's count, but break the order. So a process handles at least
        # as many messages as it prefetches.
        quota.least_messages = _least_prefetched(first, options)
        if quota.messages is not None:
            quota.messages = max(quota.messages, quota.least_messages)
        if quota.megabytes is not None:
            prefetch = 1
    workers = [first if prefetch == options["prefetch"] else receiver(prefetch)]
    threads = 1 if options["once"] and _has_rabbitmq_partitions(first) else options["concurrency"]
    workers += [receiver(prefetch) for _ in range(threads - 1)]
    return _BrokerWorkers(workers, quota)


def _refuse_unordered(worker: Worker) -> None:
    if worker.source.transport != "rabbitmq":
        return
    from django_outbox.brokers.rabbitmq.checks import unordered_queue

    for queue in cast("Iterable[WorkQueue]", worker.source.queues.values()):
        if queue.loses_order_of(worker.consumers):
            error = unordered_queue(queue.name)
            raise CommandError(f"{error.msg} {error.hint}")


def _has_rabbitmq_partitions(worker: Worker) -> bool:
    """Return whether the worker reads a partitioned RabbitMQ queue.

    As threads exit, RabbitMQ hands the failed message of a partition to each of the others in turn,
    and counts each time towards its delivery limit. ``--once`` therefore uses only one thread.
    """
    source = worker.source
    return source.transport == "rabbitmq" and any(q.is_ordered for q in source.queues.values())


def _counts_ordered_messages(worker: Worker) -> bool:
    """Return whether the worker reads a partitioned RabbitMQ queue that has a delivery limit."""
    queues = worker.source.queues.values()
    return any(each.is_ordered and each.has_delivery_limit for each in queues)


def _loses_nothing_by_exiting(worker: Worker) -> bool:
    """Return whether the worker's process can be replaced after each interruption.

    On other transports, the retry of an ordered message and its count of attempts are kept in memory.
    """
    transport = worker.source.transport
    return transport in ("database", "rabbitmq") and not _has_rabbitmq_partitions(worker)


def _prefetch(worker: Worker, options: Mapping[str, Any]) -> int:
    """Return how many messages a worker should prefetch from each queue.

    This is ``--prefetch``, but on RabbitMQ at most ``--max-messages`` divided among all threads and
    queues. When a process exits, RabbitMQ counts each message that it prefetched but did not handle
    towards the queue's delivery limit. A message could thus reach that limit without being tried.
    """
    wanted: int = options["prefetch"]
    most: int | None = options["max_messages"]
    if most is None or worker.source.transport != "rabbitmq":
        return wanted
    subscriptions: int = len(worker.source.queues) * options["concurrency"]
    least = _least_prefetched(worker, options)
    if least > _MOST_RETURNED * most:
        raise CommandError(
            f"--max-messages must be at least {ceil(least / _MOST_RETURNED)}. This process prefetches"
            f" at least {least} messages, and RabbitMQ counts those that it returns towards their"
            " delivery limit."
        )
    return min(wanted, max(most // subscriptions, 1))


def _least_prefetched(worker: Worker, options: Mapping[str, Any]) -> int:
    """Return the process's lowest prefetch on RabbitMQ, which is two batches for each queue and thread."""
    subscriptions: int = len(worker.source.queues) * options["concurrency"]
    return 2 * subscriptions * max((each.batch or 1 for each in worker.consumers), default=1)


class _BrokerWorkers(Workers):
    """Workers that each have their own connection to a broker."""

    def __init__(self, workers: Sequence[Worker], quota: Quota) -> None:
        super().__init__(workers, quota)
        share_process(workers)
        self._pass = share_drain(workers)
        self._has_drained = False

    def run_due(self, stop: StopFlag) -> int:
        """Handle the messages that are due, and return their number.

        The first call runs all workers and then a single one. While the broker moves a partition
        from one worker to another, neither receives its messages, so only a single worker can tell
        that no message is left.

        Later calls run one worker, for the events that a relay has published meanwhile. They do
        nothing once a message has been left for the next run, because it would be redelivered.
        """
        if self._pass.has_left_messages:
            return 0
        is_first, self._has_drained = not self._has_drained, True
        count = super().run_due(stop) if is_first and len(self.workers) > 1 else 0
        if stop.is_set:
            return count
        return count + self._run(self.workers[:1], stop, until_empty=True)


def _uses_database(options: Mapping[str, Any]) -> bool:
    """Return whether the options select deliveries from the database instead of a broker."""
    # Celery's workers run the durable tasks, whose publisher says nothing about the project's events.
    aliases = [each for each in database_publishers() if each != DURABLE_TASKS]
    publisher = options["publisher"]
    if not options["queue"]:
        settings = outbox_settings()
        names_none = settings.relay_handles_deliveries and len(settings.routes.publishers) == 1
        if names_none and not publisher and broker_queues():
            aliases.remove("default")  # A service that only reads a broker has not chosen it.
        # A project whose only deliveries are webhooks has no broker to receive from either.
        only_relays = options["relay"] and {*delivering_publishers(outbox_settings())} - {
            DURABLE_TASKS
        }
        return publisher in aliases if publisher else bool(aliases or only_relays)
    if publisher in aliases:
        raise CommandError(
            f"The publisher {publisher!r} uses the database, which has no queues. Remove --queue,"
            " and select the work with --consumers or --tasks."
        )
    return False


def _selected(names: Sequence[str], options: Mapping[str, Any]) -> list[Consumer]:
    chosen = {name: consumer_named(name) for name in names}
    if options["tasks"] is not None:
        chosen[TASK_CONSUMER] = task_consumer(options["tasks"])
    elif not names:
        chosen = {each.name: each for each in all_consumers() if not each.is_celery_task}
    if options["no_tasks"]:
        chosen.pop(TASK_CONSUMER, None)
    if not chosen and not options["relay"]:
        raise CommandError(
            "There is no consumer to run. Use @consumer in the consumers.py module of an installed app."
            " Celery's workers run the consumer tasks, unless you name them with --consumers."
        )
    return list(chosen.values())
