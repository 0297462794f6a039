"""``manage.py outbox_relay``: publish the messages in the outbox."""

from __future__ import annotations

import os
from argparse import ArgumentParser
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from django_outbox.conf import OutboxSettings, outbox_settings, without_mail
from django_outbox.databases import Database
from django_outbox.deliveries.destinations import routed_consumers
from django_outbox.deliveries.runners import drain_together, run_together
from django_outbox.deliveries.workers import DeliveryWorkers, workers_for_relay
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.foundation.logs.pika import quiet_pika
from django_outbox.management.arguments import (
    database_errors_in_words,
    topic_pattern,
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
from django_outbox.messages.routing import (
    DJANGO_TASKS,
    EVENT_KINDS,
    EVERY_TOPIC,
    TopicSelection,
    fitting_topic,
)
from django_outbox.observers import untraced
from django_outbox.operations.deploying import refuse_to_start
from django_outbox.publishers.local import LocalPublisher
from django_outbox.publishers.registry import close_publishers, publisher_for
from django_outbox.relay.creating import create_relay
from django_outbox.relay.health import (
    BrokerProbes,
    Condition,
    JointCondition,
    LivenessFile,
    ReadinessFile,
    ServiceManager,
    Watcher,
)
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.relay.runner import RelayRunner
from django_outbox.runtime.limits import running_calls
from django_outbox.runtime.stop import StopFlag, stop_on_signals
from django_outbox.runtime.stuck import HandlerStuck


class Command(ProcessCommand):
    help = (
        "Publishes the messages in the outbox until it receives SIGTERM or SIGINT. You can"
        " run any number of relays at the same time. If the settings name neither a default"
        " publisher nor a Celery app, it also runs the consumers."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--once",
            action="store_true",
            help="Publish the messages that are due, then exit. The exit code is 1 if any of them"
            " could not be published.",
        )
        add_databases_argument(parser)
        parser.add_argument(
            "--batch-size",
            action=Tuning,
            type=positive,
            help="The maximum number of messages in one batch.",
        )
        served = parser.add_mutually_exclusive_group()
        served.add_argument(
            "--topics",
            nargs="+",
            action="extend",
            type=topic_pattern,
            metavar="PATTERN",
            help="Publish only these topics. '*' matches one word and '#' matches any number of"
            " words, as in 'invoice.*'.",
        )
        served.add_argument(
            "--tasks",
            nargs="*",
            action="extend",
            metavar="QUEUE",
            help="Run only Django tasks, one at a time and highest priority first. Name the"
            " queues to use, or none for all queues.",
        )
        served.add_argument(
            "--no-tasks",
            action="store_true",
            help="Do not run Django tasks. Use this if other relays run them with --tasks.",
        )
        parser.add_argument(
            "--liveness-file",
            action=Tuning,
            type=Path,
            metavar="PATH",
            help="A file that is updated while the relay runs, and deleted when it stops.",
        )
        parser.add_argument(
            "--readiness-file",
            action=Tuning,
            type=Path,
            metavar="PATH",
            help="A file that exists while the relay can reach the database and every broker.",
        )
        add_prune_argument(parser)
        add_metrics_arguments(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        runs_tasks = options["tasks"] is not None
        try:
            settings, outboxes = outbox_settings(), Outboxes(served_aliases(options))
            if runs_tasks:
                workers = _task_workers(outboxes.aliases, options["tasks"])
            else:
                workers = workers_for_relay(outboxes.aliases, _topics(options))
            if options["batch_size"] is not None:
                settings = replace(settings, batch_size=options["batch_size"])
            elif runs_tasks and (workers is None or _runs_handlers(settings, _topics(options))):
                settings = replace(settings, batch_size=1)
            with (
                console_log(self.stderr, options["verbosity"]),
                quiet_pika(),
                metrics_port(options),
                untraced(),
                stop_on_signals() as stop,
                closing(_probes(options, without_mail(settings))) as probes,
                _watchers(options, settings, probes) as watchers,
                recording_history(outboxes.aliases),
            ):
                joint = JointCondition(partial(_report, watchers, settings))

                def create(database: Database, **more: Any) -> Relay:
                    return create_relay(
                        database,
                        settings,
                        topics=_topics(options),
                        by_priority=runs_tasks,
                        watcher=partial(joint.report, database.alias),
                        probes=probes,
                        **more,
                    )

                with relays_for(outboxes.aliases, create) as relays:
                    self._work(outboxes, relays, workers, options, stop)
        except (ImproperlyConfiguredOutbox, HandlerStuck) as error:
            raise CommandError(str(error)) from error
        finally:
            close_publishers()

    def _work(
        self,
        outboxes: Outboxes,
        relays: Mapping[str, Relay],
        workers: DeliveryWorkers | None,
        options: Mapping[str, Any],
        stop: StopFlag,
    ) -> None:
        refuse_to_start(outboxes.aliases)
        if workers:
            workers.owns_process = True
            workers.store_consumers()
        first = [workers] if workers else []
        publishing = outboxes.runners(lambda alias: [RelayRunner(relays[alias])])
        wakers, pruning = (
            outboxes.runners(it) for it in (celery_wakers, partial(pruners, options))
        )
        if not options["once"]:
            run_together([*first, *publishing, *wakers, *pruning], stop)
            return
        drain_together(pruning, stop)
        for relay in relays.values():
            relay.database.notice_lost_server()
        if workers:
            drain_together([*publishing, workers], stop)
        else:
            for each in publishing:
                each.run_due(stop)
        drain_together(wakers, stop)
        totals = Totals()
        for relay in relays.values():
            totals.add(relay.totals)
        self.stdout.write(f"{totals}." if totals.claimed else "Nothing was claimed.")
        if stop.is_set:
            raise CommandError(f"Stopped by {stop.reason} before everything was published.")
        outboxes.refuse_failures(workers.failures if workers else None)
        refuse_unpublished(relays.values())


def _task_workers(aliases: Sequence[str], queues: Sequence[str]) -> DeliveryWorkers | None:
    """Return the workers that run Django tasks from the database transport in this relay's process.

    Return None if no task is routed to the database transport.
    """
    if all(not each.is_django_task for each in routed_consumers()):
        return None
    return DeliveryWorkers(aliases, [task_consumer(queues)], task_queues=queues)


def _runs_handlers(settings: OutboxSettings, topics: TopicSelection) -> bool:
    """Return whether some of the topics go to a local publisher, which calls their consumers in the relay."""
    aliases = settings.routes.of_kind(*EVENT_KINDS).publishers_of(topics)
    return any(isinstance(publisher_for(each), LocalPublisher) for each in aliases)


def _probes(options: Mapping[str, Any], settings: OutboxSettings) -> BrokerProbes:
    """Return the object that regularly tests whether the brokers of this relay's topics are up."""
    routed = settings.routes.publishers_of(_topics(options))
    return BrokerProbes({alias: publisher_for(alias) for alias in routed})


@contextmanager
def _watchers(
    options: Mapping[str, Any], settings: OutboxSettings, probes: BrokerProbes
) -> Iterator[list[Watcher]]:
    """Yield the functions to which the relay reports its health after each loop iteration.

    Depending on the command's options and on environment variables, they check the brokers, update
    the liveness and readiness files, and notify systemd.
    """
    watchers: list[Watcher] = [] if options["once"] else [probes]
    with ExitStack() as files:
        if path := options["liveness_file"]:
            watchers.append(files.enter_context(closing(LivenessFile(path))))
        if path := options["readiness_file"]:
            watchers.append(files.enter_context(closing(ReadinessFile(path, probes))))
        longest_turn = max(settings.lease, settings.breaker_cap)
        if manager := ServiceManager.from_environment(os.environ, longest_turn):
            watchers.append(manager)
        yield watchers


def _report(watchers: Sequence[Watcher], settings: OutboxSettings, condition: Condition) -> None:
    """Pass the relay's health, ``condition``, to each of the ``watchers``.

    Report nothing while a task has outlasted ``CONSUMER_TIMEOUT``, so that liveness checks fail.
    """
    timeout = settings.consumers.consumer_timeout.total_seconds()
    if not any(each.is_overdue(timeout) for each in running_calls()):
        for watch in watchers:
            watch(condition)


def _topics(options: Mapping[str, Any]) -> TopicSelection:
    if options["no_tasks"]:
        return TopicSelection(((f"{DJANGO_TASKS}.#", False),))
    if options["tasks"] is not None:
        queues = [fitting_topic(DJANGO_TASKS, queue) for queue in options["tasks"]]
        return TopicSelection.only(f"{topic}.#" for topic in queues or [DJANGO_TASKS])
    return TopicSelection.only(options["topics"]) if options["topics"] else EVERY_TOPIC
