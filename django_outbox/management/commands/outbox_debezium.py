"""``manage.py outbox_debezium``: print the Debezium connector's configuration, or check the setup."""

from __future__ import annotations

from argparse import ArgumentParser
from itertools import chain
from typing import Any

from django.core.management.base import CommandError
from django.db import Error as DatabaseError

from django_outbox.brokers.debezium.configuration import (
    broker_findings,
    connect_json,
    connector_target,
    server_properties,
)
from django_outbox.brokers.debezium.logs import SLOT_WAIT, Log, log_class
from django_outbox.databases import outbox_alias
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.libraries.commands import StrictCommand, Tuning


class Command(StrictCommand):
    help = (
        "Prints the Debezium connector's configuration for the routes that use Debezium,"
        " either as JSON for Kafka Connect or as application.properties for Debezium Server."
        " The output contains no passwords."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--server",
            action="store_true",
            help="Print the configuration for Debezium Server even if the broker is Kafka."
            " RabbitMQ always uses Debezium Server.",
        )
        parser.add_argument(
            "--user",
            metavar="NAME",
            default="",
            help="The database user for the connector. Default: this project's database user.",
        )
        parser.add_argument(
            "--check",
            action="store_true",
            help="Instead of printing the configuration, check that the database and Kafka have what Debezium"
            " needs and that the connector makes progress. Exits with 1 if something is wrong.",
        )
        parser.add_argument(
            "--wait",
            action=Tuning,
            type=int,
            default=SLOT_WAIT,
            metavar="SECONDS",
            help="With --check on PostgreSQL: the longest time to wait for the replication slot to advance."
            f" 0 skips this check. Default: {SLOT_WAIT}.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if options["wait"] < 0:
            raise CommandError("--wait must be 0 or more seconds.")
        try:
            alias = outbox_alias()
            log = log_class(alias)(alias, options["user"])
            if options["check"]:
                self._check(log, options["wait"])
                return
            to = connector_target()
            if options["server"] or not to.is_kafka:
                self.stdout.write(server_properties(log, to))
            else:
                self.stdout.write(connect_json(log, to))
        except ImproperlyConfiguredOutbox as error:
            raise CommandError(str(error)) from error
        except DatabaseError as error:
            kind = type(error.__cause__ or error).__name__
            raise CommandError(f"Could not query the database ({kind}).") from error

    def _check(self, log: Log, wait: float) -> None:
        total = 0
        wrong = 0
        for finding in chain(broker_findings(), log.findings(wait)):
            total += 1
            if finding.remedy:
                wrong += 1
                self.stdout.write(f"WRONG  {finding.text}")
                self.stdout.write(f"       {finding.remedy}")
            elif finding.is_verified:
                self.stdout.write(f"ok     {finding.text}")
            else:
                self.stdout.write(f"note   {finding.text}")
        if wrong:
            raise CommandError(f"{wrong} of {total} checks failed. Fix the items marked WRONG.")
