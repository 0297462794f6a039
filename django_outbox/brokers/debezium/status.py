"""Detect that the Debezium connector is not reading the database's log."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from django.utils.translation import gettext as _

from django_outbox.brokers.debezium.logs import ConnectorState, connector_state
from django_outbox.operations.diagnoses.base import Diagnosis, Level, Limits
from django_outbox.operations.monitoring.stats import Stats


def with_connector_state(stats: Stats, alias: str) -> Stats:
    """Return a copy of the statistics with the state of this database's connector."""
    return replace(stats, connector=connector_state(alias))


def connector(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report a connector that has stopped, is far behind, or cannot be seen from the database."""
    unsent = _("Its messages are counted as published, even if it has not sent them.")
    check = _("Run manage.py outbox_debezium --check, and follow its advice.")
    code, level = "debezium_stopped", Level.ERROR
    match stats.connector:
        case ConnectorState.STOPPED:
            summary = _("The Debezium connector is not running.")
            advice = _("Start the connector. It continues where it stopped.")
        case ConnectorState.NO_SLOT:
            summary = _("The replication slot of the Debezium connector is missing or lost.")
            advice = check
        case ConnectorState.BEHIND:
            code, level = "debezium_behind", Level.WARNING
            summary = _("The Debezium connector is far behind the database's log.")
            advice = check
        case ConnectorState.UNKNOWN:
            code, level = "debezium_unknown", Level.INFO
            summary = _("The database cannot tell whether the Debezium connector is running.")
            advice = _("Monitor the connector itself.")
        case _:
            return
    yield Diagnosis(code, level, "", f"{summary} {unsent}", advice)
