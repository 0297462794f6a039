"""Keep ``migrate`` from upgrading the tables while a relay or worker of an earlier release runs.

A recent heartbeat does not prove that a process runs. It may have been killed, or the database may be a
restored copy. So ``migrate`` waits until the heartbeat is either renewed or too old, and refuses only
if it is renewed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from time import monotonic, sleep
from typing import Any, Final, NamedTuple, TextIO

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import OperationalError

import django_outbox
from django_outbox.conf import celery_app_path
from django_outbox.databases import main_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.foundation.migrating import APPS, compat
from django_outbox.foundation.orm.tables import all_rows, has_table, is_configured
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.models import ConsumerProcess, RelayProcess
from django_outbox.models.processes import BEAT_RELAY, CONSUMER_SILENCE, SILENCE

#: The seconds between two looks at the heartbeats.
_INTERVAL: Final = 0.5


class UpgradeRefused(CommandError):
    """Raised by ``migrate``, before it changes anything, while a process of an earlier release runs."""


class _Process(NamedTuple):
    alias: str
    role: str
    name: str
    version: str

    def __str__(self) -> str:
        return f"{self.role} {self.name} (version {self.version}, database {self.alias!r})"


def refuse_earlier_processes(*, plan: compat.Plan, apps: Apps, using: str, **kwargs: Any) -> None:
    """Raise ``UpgradeRefused`` if the plan upgrades our tables too early. This is a ``pre_migrate`` receiver."""
    is_installed = any(config.label == "django_outbox" for config in apps.get_app_configs())
    applies_ours = any(each.app_label in APPS and not backwards for each, backwards in plan)
    if not (is_installed and applies_ours):
        return
    stdout = kwargs.get("stdout") if kwargs.get("verbosity") else None
    if running := _wait_for_silence(_aliases(using), stdout):
        raise UpgradeRefused(_refusal(running))


def _aliases(using: str) -> list[str]:
    """Return the databases with the heartbeats of the processes that may use the migrated one."""
    # While a test runner migrates one alias, the others may still be the real ones.
    if is_running_tests() or main_alias() == using:
        return [using]
    try:
        if is_configured(main_alias()) and has_table(RelayProcess, main_alias()):
            return [using, main_alias()]
    except OperationalError:
        pass  # A database that is down, or not created yet, must not prevent the upgrade of another.
    return [using]


def _wait_for_silence(aliases: list[str], stdout: TextIO | None) -> list[_Process]:
    """Wait until no earlier process has a recent heartbeat, or return those that seem to run once one renews it."""
    first = dict(_heartbeats(aliases))
    if first and stdout:
        stdout.write(
            f"Waiting for up to {SILENCE.seconds} seconds to see whether these processes of an earlier"
            f" release still run: {', '.join(map(str, sorted(first)))}\n"
        )
        stdout.flush()
    # The heartbeats of a copy can be in the future, if its server's clock is behind.
    deadline = monotonic() + SILENCE.total_seconds()
    latest = first
    while latest and monotonic() < deadline:
        sleep(_INTERVAL)
        latest = dict(_heartbeats(aliases))
        if not latest.items() <= first.items():
            return sorted(latest)
    return []


def _heartbeats(aliases: list[str]) -> Iterator[tuple[_Process, datetime]]:
    """Yield each process of an earlier release that has a recent heartbeat, with the time of it."""
    tables = (("relay", RelayProcess, SILENCE), ("worker", ConsumerProcess, CONSUMER_SILENCE))
    for alias in aliases:
        for role, model, silence in tables:
            if not has_table(model, alias):
                continue
            rows = all_rows(model, alias).filter(stopped_at=None)
            rows = rows.filter(seen_at__gt=DatabaseNow() - silence)
            # Every release has these columns.
            for name, version, seen_at in rows.values_list("name", "version", "seen_at"):
                # This row is never marked as stopped. With APP, each of its workers has its own.
                if name.startswith(BEAT_RELAY) and celery_app_path():
                    continue
                if _release(version) < _release(django_outbox.__version__):
                    yield _Process(alias, role, name, version), seen_at


def _release(version: str) -> list[int]:
    """Return the major and minor number of a version."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def _refusal(processes: list[_Process]) -> str:
    return "\n".join(
        [
            "Relays or workers of an earlier release of django_outbox are running. Nothing was changed.",
            *(f"  {process}" for process in processes),
            "Stop every outbox_relay, outbox_consume and Celery worker, and run migrate again.",
            f"A killed process counts for up to {SILENCE.seconds} seconds, and migrate waits for that.",
        ]
    )
