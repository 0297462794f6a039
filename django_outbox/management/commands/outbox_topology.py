"""``manage.py outbox_topology``: make the exchanges, queues and Kafka topics of the settings exist."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterable
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_outbox.consumers.queues import BrokerUnavailable, Finding, State
from django_outbox.event_types.registry import all_event_types
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.kafka.queues import KafkaTopic, clusters, topics_of
from django_outbox.operations.topics import dead_ends
from django_outbox.rabbitmq.management import read_bindings
from django_outbox.rabbitmq.topology import (
    Binding,
    Exchange,
    Item,
    Topology,
    configured_connection,
    declare,
    is_rabbitmq_configured,
    topology,
)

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
_NOT_ASKED = (
    "Of the bindings, only those that OUTBOX['TOPOLOGY'] asks for were compared: the broker was not looked"
    " at. With a MANAGEMENT_URL there, those of every service are."
)
_NO_EVENT_TYPES = "No event type is registered: what this project sends was not compared."
_HOW_TO_CHANGE = (
    " What exists cannot be changed: empty and delete it, or give the new one another name."
)
_HOW_TO_CHANGE_TOPICS = (
    " Change them by Kafka's own tools. More partitions move aggregates to others: let consumers read"
    " everything first."
)


class Command(BaseCommand):
    """Declare, compare, report. Exits with an error where something contradicts the settings."""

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
                self._compare(topology())
            else:
                self._declare_all(dry_run=options["dry_run"])
        except (BrokerUnavailable, ImproperlyConfiguredOutbox) as error:
            raise CommandError(str(error)) from error

    def _declare_all(self, *, dry_run: bool) -> None:
        kafka = clusters()
        if is_rabbitmq_configured() or not kafka:
            connection = configured_connection()
            findings = declare(topology(), connection, dry_run=dry_run)
            self._report(findings, " or ".join(map(str, connection.addresses)), _HOW_TO_CHANGE)
        for alias, cluster in kafka.items():
            # Here, because its client is installed only where somebody has use for it.
            from django_outbox.kafka.topology import declare as declare_topics

            topics = declare_topics(topics_of(alias, cluster), cluster, dry_run=dry_run)
            self._report(topics, " or ".join(cluster.servers), _HOW_TO_CHANGE_TOPICS)

    def _report(
        self, findings: Iterable[Finding[Item | KafkaTopic]], at: str, how_to_change: str
    ) -> None:
        bad: list[Finding[Item | KafkaTopic]] = []
        for finding in findings:
            self.stdout.write(_line(finding))
            bad += [finding] if finding.is_bad else []
        if bad:
            is_conflict = any(finding.state is State.CONFLICT for finding in bad)
            raise CommandError(
                f"{len(bad)} of them could not be made as configured at {at}, and were left as they are."
                f"{how_to_change if is_conflict else ''}"
            )

    def _compare(self, planned: Topology) -> None:
        bindings = None
        if planned.management_url:
            bindings = read_bindings(planned.management_url, configured_connection())
        found = list(dead_ends(planned, bindings))
        for each in found:
            self.stdout.write("\n  ".join(filter(None, (each.text, each.hint))))
        if not found:
            self.stdout.write("Everything leads somewhere.")
        if not all_event_types():
            self.stdout.write(_NO_EVENT_TYPES)
        if bindings is None and is_rabbitmq_configured():
            self.stdout.write(_NOT_ASKED)


def _line(finding: Finding[Item | KafkaTopic]) -> str:
    reason = f" ({finding.reason})" if finding.reason else ""
    return f"{_WORDS[finding.state]:<9} {_name(finding.item)}{reason}"


def _name(item: Item | KafkaTopic) -> str:
    if isinstance(item, Binding):
        return f"binding   {item.source} --{item.key}--> {item.destination}"
    kinds = {Exchange: "exchange", KafkaTopic: "topic"}
    return f"{kinds.get(type(item), 'queue'):<9} {item.name}"
