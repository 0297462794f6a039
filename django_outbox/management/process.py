"""Shared code for long-running commands: console logging and a port for metrics."""

from __future__ import annotations

import logging
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any, Final

from django.conf import settings
from django.core.management.base import CommandError

from django_outbox.conf import celery_app_path, outbox_settings, task_backends
from django_outbox.consumers.history.figures import Figures, Series
from django_outbox.consumers.history.recorder import recording_each
from django_outbox.consumers.registry import Consumer, consumer_named, is_registered
from django_outbox.databases import database_for
from django_outbox.databases.connecting import without_pools
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.runners import Runner
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.management.output import OutboxCommand
from django_outbox.operations.pruner import Pruner
from django_outbox.publishers.base import Publisher
from django_outbox.publishers.registry import close_publishers, make_publisher
from django_outbox.relay.loop import Relay

_LEVELS: Final = {0: logging.ERROR, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}


class ProcessCommand(OutboxCommand):
    """The base class of commands that run until stopped and can start while the database is down."""

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command with database connections of its own, instead of those of Django's pool."""
        with without_pools():
            return super().execute(*args, **options)

    def get_check_kwargs(self, options: dict[str, Any]) -> Any:
        """Run the system checks without databases, because some model checks query the server."""
        return {**super().get_check_kwargs(options), "databases": []}


@contextmanager
def console_log(stream: Any, verbosity: int) -> Iterator[None]:
    """Write the package's log records to the stream while the ``with`` block runs.

    ``verbosity`` is the command's option, and sets the log level. Nothing is changed if the
    project's logging already has a handler for these records.
    """
    logger = get_logger("django_outbox")
    if logger.hasHandlers():
        yield
        return
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(_LEVELS[verbosity])
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def positive(text: str) -> int:
    """Parse an argument that must be a whole number above 0."""
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentTypeError("must be a number above 0")
    return int(text)


def task_consumer(queues: Sequence[str]) -> Consumer:
    """Return the consumer that runs Django tasks.

    :raises CommandError: If no task backend uses the outbox, or if no backend has one of the task
        ``queues``.
    """
    if not is_registered(TASK_CONSUMER):
        raise CommandError(
            "--tasks needs a backend 'django_outbox.django_tasks.OutboxBackend' in the setting TASKS."
        )
    declared = [settings.TASKS[alias].get("QUEUES", ["default"]) for alias in task_backends()]
    known = {queue for each in declared for queue in each}
    # A backend with an empty list accepts every queue.
    if all(declared) and (unknown := sorted(set(queues) - known)):
        raise CommandError(
            f"No backend in TASKS has the queue {unknown[0]!r}. Known queues: {', '.join(sorted(known))}."
        )
    return consumer_named(TASK_CONSUMER)


def add_prune_argument(parser: ArgumentParser) -> None:
    """Add ``--prune``."""
    parser.add_argument(
        "--prune",
        action="store_true",
        help="Also delete the rows that are older than OUTBOX['RETENTION'], in the background. You"
        " then do not have to schedule outbox_prune.",
    )


def pruners(options: Mapping[str, Any], alias: str) -> list[Runner]:
    """Return a list with the runner that prunes if ``--prune`` was given, or else an empty list."""
    is_named = options["database"] or outbox_settings().databases
    return [Pruner(alias if is_named else None)] if options["prune"] else []


@contextmanager
def relays_for(
    aliases: Sequence[str], create: Callable[..., Relay]
) -> Iterator[Mapping[str, Relay]]:
    """Yield a relay for each outbox. ``create`` takes the database, and options of ``Relay``.

    Several relays get their own publishers, because not every publisher can be shared by threads.
    """
    with ExitStack() as stack:
        stack.callback(close_publishers)

        def own_publisher(name: str) -> Publisher:
            return stack.enter_context(closing(make_publisher(name)))

        if len(aliases) == 1:
            yield {aliases[0]: create(database_for(aliases[0]))}
        else:
            yield {it: create(database_for(it), publisher_for=own_publisher) for it in aliases}


def refuse_unpublished(relays: Iterable[Relay]) -> None:
    """Raise ``CommandError`` if one of these relays has left due messages unpublished."""
    if any(not each.totals.is_clean or each.is_any_broker_down for each in relays):
        raise CommandError("Some due messages could not be published. See the log for the reasons.")


def celery_wakers(alias: str) -> list[Runner]:
    """Return a list with the runner that wakes Celery's workers, or an empty list if none is needed."""
    if not celery_app_path():
        return []
    from django_outbox.celery_workers.passes.from_command import consumer_wakers

    return list(consumer_wakers(alias))


def recording_history(aliases: Sequence[str]) -> AbstractContextManager[None]:
    """Return a context manager that records the attempts and the backlogs for the admin's charts."""
    return recording_each(aliases, _measure)


def _measure(alias: str) -> Mapping[Series, Figures]:
    # The statistics are many modules, which a process does not need before its first measurement.
    from django_outbox.operations.monitoring.measuring import measure

    return measure(alias)


def add_metrics_arguments(parser: ArgumentParser) -> None:
    """Add ``--metrics-port`` and ``--metrics-host``."""
    parser.add_argument(
        "--metrics-port",
        action=Tuning,
        type=int,
        metavar="PORT",
        help="Serve Prometheus metrics on this port.",
    )
    parser.add_argument(
        "--metrics-host",
        action=Tuning,
        default="127.0.0.1",
        metavar="HOST",
        help="The address for the metrics port. Use 0.0.0.0 for all interfaces. Default:"
        " 127.0.0.1.",
    )


@contextmanager
def metrics_port(options: Mapping[str, Any], *, of_children: bool = False) -> Iterator[Any]:
    """Serve the metrics while the ``with`` block runs, if ``--metrics-port`` was given.

    With ``of_children``, only open the port, and yield the object with which a supervisor serves it.
    """
    port, host = options["metrics_port"], options["metrics_host"]
    if port is None:
        yield None
        return
    try:
        from django_outbox.contrib.prometheus.metrics import metrics_server
        from django_outbox.contrib.prometheus.processes import combined_metrics
    except ImportError as error:
        raise CommandError(
            f"--metrics-port needs prometheus_client ({error}): pip install prometheus-client."
        ) from error
    with ExitStack() as stack:
        server: Any = combined_metrics if of_children else metrics_server
        try:
            served = stack.enter_context(server(host, port))
        except (OSError, OverflowError) as error:
            raise CommandError(f"Metrics cannot be served on {host}:{port}: {error}.") from error
        yield served
