"""``manage.py outbox_topology``: create the configured exchanges, queues and Kafka topics."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_outbox.event_types.registry import all_event_types
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.operations.topics import all_bindings, dead_ends
from django_outbox.publishers.broker import Broker, BrokerUnavailable, State
from django_outbox.publishers.registry import configured_brokers

_WORDS = {
    State.EXISTS: "exists",
    State.CREATED: "created",
    State.MISSING: "missing",
    State.BOUND: "bound",
    State.UNKNOWN: "to bind",
    State.CONFLICT: "CONFLICT",
    State.REFUSED: "REFUSED",
    State.KEPT: "kept",
}
_NO_EVENT_TYPES = "No event type is registered: what this project sends was not compared."


class Command(OutboxCommand):
    """Creates missing items in the broker, and fails if an existing item differs from the settings."""

    help = (
        "Declares the exchanges, queues and bindings of OUTBOX['TOPOLOGY'], and the topics of publishers to"
        " Kafka. Idempotent: what exists is compared and never changed."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        instead = parser.add_mutually_exclusive_group()
        instead.add_argument(
            "--dry-run", action="store_true", help="Only say what is missing or contradicts."
        )
        instead.add_argument(
            "--compare",
            action="store_true",
            help="Only compare event types, routes, bindings, queues and consumers, and say what leads"
            " nowhere.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            if options["compare"]:
                self._compare()
            else:
                for broker in configured_brokers():
                    self._declare(broker, dry_run=options["dry_run"])
        except (BrokerUnavailable, ImproperlyConfiguredOutbox) as error:
            raise CommandError(str(error)) from error

    def _declare(self, broker: Broker, *, dry_run: bool) -> None:
        bad: list[State] = []
        for finding in broker.declare(dry_run=dry_run):
            reason = f" ({finding.reason})" if finding.reason else ""
            self.stdout.write(f"{_WORDS[finding.state]:<9} {finding.item}{reason}")
            if finding.is_bad:
                bad.append(finding.state)
        if bad:
            hint = f" {broker.conflict_hint}" if State.CONFLICT in bad else ""
            raise CommandError(
                f"{len(bad)} of them could not be made as configured at {broker.address}, and were left as"
                f" they are.{hint}"
            )

    def _compare(self) -> None:
        bindings = all_bindings(ask_brokers=True)
        found = list(dead_ends(bindings))
        for each in found:
            self.stdout.write(lines([each.text, f"  {each.hint}"] if each.hint else [each.text]))
        if not found:
            self.stdout.write("Everything leads somewhere.")
        if not all_event_types():
            self.stdout.write(_NO_EVENT_TYPES)
        for caveat in (each.caveat for each in bindings if each.caveat):
            self.stdout.write(caveat)
