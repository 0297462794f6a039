"""``manage.py outbox_topology``: create the configured exchanges, queues and Kafka topics."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Any

from django.core.management.base import CommandError

from django_outbox.conf import outbox_settings
from django_outbox.event_types.registry import all_event_types
from django_outbox.foundation.logs.pika import quiet_pika
from django_outbox.management.arguments import outbox_errors_in_words
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.models import AuditOutcome
from django_outbox.operations.audit import audited
from django_outbox.operations.monitoring.recreated_queues import note_declared
from django_outbox.operations.monitoring.subscriptions import record_bindings
from django_outbox.operations.monitoring.topics import all_bindings, dead_ends
from django_outbox.parts import has_events_in_celery
from django_outbox.publishers.broker import Broker, Finding, State
from django_outbox.publishers.registry import broker_of, configured_brokers

#: The words for the states that are not printed as their name in lower case.
_WORDS = {State.UNKNOWN: "to bind", State.CONFLICT: "CONFLICT", State.REFUSED: "REFUSED"}
_NO_EVENT_TYPES = (
    "No event type is registered, so the topics that this project sends were not checked."
)
_NOTHING_TO_CREATE = (
    "Nothing to create: OUTBOX has no TOPOLOGY, and no publisher for RabbitMQ or Kafka."
)
_NO_OWN_QUEUE = (
    "Nothing to create: this project's settings define no RabbitMQ queue. If Celery's broker is"
    " RabbitMQ, run this command in the project that receives the events, with their queue in"
    " OUTBOX['CELERY']['RECEIVE_FROM']. Until the queue exists, the events stay in the outbox."
)
_WAS_DELETED = (
    "The queue {name!r} had existed before, so it was deleted. If it had messages, replay them in the"
    " service that publishes them. manage.py outbox_stats says how."
)


class Command(OutboxCommand):
    """Creates missing exchanges, queues and topics. Fails if one differs from the settings."""

    help = (
        "Creates the exchanges, queues and bindings in OUTBOX['TOPOLOGY'], and the topics of"
        " Kafka publishers. Existing items are compared with the settings and never changed,"
        " so it is safe to run the command again."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        instead = parser.add_mutually_exclusive_group()
        instead.add_argument(
            "--dry-run",
            action="store_true",
            help="Report missing and conflicting items without creating anything.",
        )
        instead.add_argument(
            "--compare",
            action="store_true",
            help="Create nothing. Compare event types, routes, bindings, queues and consumers,"
            " and report messages that would not reach a queue or a consumer.",
        )

    @outbox_errors_in_words()
    @quiet_pika()
    def handle(self, *args: Any, **options: Any) -> None:
        if options["compare"]:
            self._compare()
        elif not _uses_a_broker():
            has_queues = has_events_in_celery() or outbox_settings().celery.send_to
            self.stdout.write(_NO_OWN_QUEUE if has_queues else _NOTHING_TO_CREATE)
        else:
            began_at = monotonic()
            with _recorded() as findings:
                try:
                    for broker in configured_brokers():
                        self._declare(broker, findings, dry_run=options["dry_run"])
                finally:
                    if not options["dry_run"]:
                        self._report_deleted_queues(findings, began_at)

    def _declare(self, broker: Broker, findings: list[Finding[object]], *, dry_run: bool) -> None:
        bad: list[State] = []
        for finding in broker.declare(dry_run=dry_run):
            findings.append(finding)
            reason = f" ({finding.reason})" if finding.reason else ""
            word = _WORDS.get(finding.state, finding.state.name.lower())
            self.stdout.write(f"{word:<9} {finding.item}{reason}")
            if finding.is_bad:
                bad.append(finding.state)
        if bad:
            hint = f" {broker.conflict_hint}" if State.CONFLICT in bad else ""
            raise CommandError(
                f"{len(bad)} of the items could not be created as configured at"
                f" {broker.address}, and were left unchanged.{hint}"
            )

    def _report_deleted_queues(self, findings: list[Finding[object]], began_at: float) -> None:
        for name in note_declared(findings, began_at):
            self.stderr.write(_WAS_DELETED.format(name=name))

    def _compare(self) -> None:
        bindings = all_bindings(ask_brokers=True)
        found = list(dead_ends(bindings))
        for each in found:
            self.stdout.write(lines([each.text, f"  {each.hint}"] if each.hint else [each.text]))
        if not found:
            self.stdout.write("No routing problems were found.")
        if not all_event_types():
            self.stdout.write(_NO_EVENT_TYPES)
        for caveat in (each.caveat for each in bindings if each.caveat):
            self.stdout.write(caveat)


def _uses_a_broker() -> bool:
    """Return whether the settings describe a broker, even if they lack its address."""
    settings = outbox_settings()
    return (
        bool(settings.topology)
        or any(broker.is_configured for broker in configured_brokers())
        or any(broker_of(alias) for alias in settings.publishers)
    )


@contextmanager
def _recorded() -> Iterator[list[Finding[object]]]:
    """Yield a list in which the caller collects a ``Finding`` for each item that it declares.

    When the block ends, write one audit log entry if anything was created or a binding was
    declared. Writing it last keeps a database outage from delaying the work on the broker.
    """
    findings: list[Finding[object]] = []
    is_complete = False
    try:
        yield findings
        is_complete = True
    finally:
        created = [" ".join(str(f.item).split()) for f in findings if f.state is State.CREATED]
        bound = sum(each.state is State.BOUND for each in findings)
        if bound:
            record_bindings([each.item for each in findings if each.state is State.BOUND])
        if created or bound:
            with audited("topology.declare", ", ".join(created) or "bindings") as entry:
                entry.count, entry.skipped = len(created), sum(each.is_bad for each in findings)
                if bound:
                    entry.details = f"Bindings declared, which may have existed before: {bound}."
                if not is_complete:
                    entry.outcome = AuditOutcome.PARTIAL
