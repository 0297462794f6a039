"""``manage.py outbox_consume``: receive events from RabbitMQ or Kafka and call their consumers."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django_outbox.management.arguments import outbox_errors_in_words
from django_outbox.management.process import (
    ProcessCommand,
    add_metrics_arguments,
    console_log,
    metrics_port,
)
from django_outbox.publishers.registry import receiver_for
from django_outbox.rabbitmq import quiet_pika
from django_outbox.relay.health import LivenessFile
from django_outbox.relay.process import stop_on_signals, stop_with_parent


class Command(ProcessCommand):
    """Receives events until SIGTERM or SIGINT, then finishes and acknowledges the current message."""

    help = "Receives events from RabbitMQ or Kafka and hands them to the consumers of this project."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--queue",
            action="append",
            required=True,
            help="The queue to receive from. Can be repeated. On Kafka, give exactly one consumer"
            " group.",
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
            default="",
            help="Comma-separated names of the consumers to run. Default: all consumers.",
        )
        parser.add_argument(
            "--prefetch",
            type=int,
            default=100,
            help="How many messages to fetch in advance, per queue or partition. Default: 100.",
        )
        parser.add_argument(
            "--parent",
            type=int,
            default=None,
            metavar="PID",
            help="The id of the parent process. The command stops when that process ends, and"
            " ignores SIGINT.",
        )
        parser.add_argument(
            "--liveness-file",
            type=Path,
            metavar="PATH",
            help="A file that is updated between messages while the command runs, and deleted"
            " when it stops.",
        )
        add_metrics_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        wanted = [name.strip() for name in options["consumers"].split(",") if name.strip()]
        parent: int | None = options["parent"]
        with outbox_errors_in_words(), _liveness(options["liveness_file"]) as on_turn:
            receiver = receiver_for(
                options["queue"],
                wanted,
                options["prefetch"],
                publisher=options["publisher"],
                on_turn=on_turn,
            )
            names = ", ".join(consumer.name for consumer in receiver.consumers)
            self.stderr.write(f"Receiving from {receiver.source.name} for {names}.")
            with (
                console_log(self.stderr, options["verbosity"]),
                quiet_pika(),
                metrics_port(options),
                stop_on_signals() if parent is None else stop_with_parent(parent) as stop,
            ):
                receiver.run(stop)


@contextmanager
def _liveness(path: Path | None) -> Iterator[Callable[[], object]]:
    if path is None:
        yield lambda: None
        return
    liveness = LivenessFile(path)
    try:
        yield liveness
    finally:
        liveness.close()
