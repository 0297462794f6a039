"""``manage.py outbox_webhooks``: send webhooks to their endpoints."""

from __future__ import annotations

from argparse import ArgumentParser
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from django_outbox.databases import database_for
from django_outbox.deliveries.runners import run_together
from django_outbox.foundation.libraries.commands import Tuning
from django_outbox.management.arguments import database_errors_in_words, outbox_errors_in_words
from django_outbox.management.outboxes import Outboxes, add_databases_argument, served_aliases
from django_outbox.management.process import (
    ProcessCommand,
    add_metrics_arguments,
    console_log,
    metrics_port,
    recording_history,
)
from django_outbox.operations.deploying import refuse_to_start
from django_outbox.relay.health import LivenessFile
from django_outbox.runtime.stop import stop_on_signals
from django_outbox.webhooks.outgoing.publisher import has_webhook_tables


class Command(ProcessCommand):
    """Sends outgoing webhooks until SIGTERM or SIGINT or, with ``--once``, until none is due.

    Requests in flight then get up to ``SHUTDOWN_TIMEOUT`` to finish.
    """

    help = (
        "Sends webhooks to their endpoints until it receives SIGTERM or SIGINT. You can run any number"
        " of senders at the same time."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--once", action="store_true", help="Send the webhooks that are due, then exit."
        )
        add_databases_argument(parser)
        parser.add_argument(
            "--liveness-file",
            action=Tuning,
            type=Path,
            metavar="PATH",
            help="A file that is updated while the command runs, and deleted when it stops.",
        )
        add_metrics_arguments(parser)

    @database_errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        with outbox_errors_in_words(), ExitStack() as stack:
            # This import fails with an explanation if aiohttp is missing.
            from django_outbox.webhooks.outgoing.sender import Sender

            path = options["liveness_file"]
            alive = stack.enter_context(closing(LivenessFile(path))) if path else lambda: None
            aliases = [each for each in served_aliases(options) if has_webhook_tables(each)]
            if not aliases:
                raise CommandError(
                    "Your routers allow the app django_outbox_webhooks in none of these databases."
                    " Allow it and run migrate, or pass another --database."
                )
            outboxes = Outboxes(aliases)
            senders = {alias: Sender(alias, on_turn=alive) for alias in outboxes.aliases}
            stack.enter_context(console_log(self.stderr, options["verbosity"]))
            stack.enter_context(metrics_port(options))
            stack.enter_context(recording_history(outboxes.aliases))
            if options["verbosity"] and not options["once"]:
                self.stderr.write("Sending webhooks.", style_func=str)
            for alias in senders:
                database_for(alias).notice_lost_server()
            stop = stack.enter_context(stop_on_signals())
            refuse_to_start(aliases)
            runners = outboxes.runners(lambda alias: [senders[alias]])
            if options["once"]:
                for each in runners:
                    each.run_due(stop)
                outboxes.refuse_failures()
            else:
                run_together(runners, stop)
        if options["verbosity"]:
            self.stdout.write(f"Requests made: {sum(each.sent for each in senders.values()):,}.")
