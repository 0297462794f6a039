"""Keep ``migrate`` from upgrading beside an earlier release's processes, and let it say what traffic will meet.

A recent heartbeat does not prove that a process runs. It may have been killed, or the database may be a
restored copy. So ``migrate`` waits until the heartbeat is either renewed or too old, and refuses only
if it is renewed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import datetime
from time import monotonic, sleep
from typing import Any, Final, NamedTuple, TextIO

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import OperationalError, router
from django.db.models import Count, Max

import django_outbox
from django_outbox.conf import celery_app_path, outbox_settings, settings_problems
from django_outbox.databases import main_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.exceptions import RefusedMessage
from django_outbox.foundation.migrating import APPS, compat
from django_outbox.foundation.orm.tables import all_rows, has_table, is_configured
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.messages.routing import Kind
from django_outbox.models import ConsumerProcess, Delivery, OutboxMessage, RelayProcess
from django_outbox.models.processes import BEAT_RELAY, CONSUMER_SILENCE, SILENCE

#: The seconds between two looks at the heartbeats.
_INTERVAL: Final = 0.5
#: The migration that every upgrade from an earlier release applies, and the one that only a new database does.
_UPGRADE: Final = "0058_stop_earlier_releases"
_INITIAL: Final = "0001_initial"
#: How many of the latest events are inspected, besides the latest one of each topic.
_SAMPLE: Final = 500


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


def report_changes(*, using: str, plan: compat.Plan | None = None, **kwargs: Any) -> None:
    """After an upgrade, say which new rules apply to the stored messages. This is a ``post_migrate`` receiver."""
    applied = {
        each.name
        for each, backwards in plan or ()
        if each.app_label == "django_outbox" and not backwards
    }
    stdout = kwargs.get("stdout") if kwargs.get("verbosity") else None
    if not stdout or _UPGRADE not in applied or _INITIAL in applied or settings_problems():
        return
    if not router.allow_migrate_model(using, OutboxMessage):
        return
    with serving_if_listed(using):
        if count := _blocking_dead_letters(using):
            stdout.write(
                f"Dead letters now block the later events of their aggregates, and there are {count:,}."
                " Requeue or discard them in the admin, or with outbox_requeue and outbox_discard.\n"
            )
        if refusals := _refusals(using):
            stdout.write("enqueue() now refuses events like some that your project has sent:\n")
            stdout.write("".join(f"  {refusal}\n" for refusal in refusals))


def _blocking_dead_letters(alias: str) -> int:
    blocking = outbox_settings().routes.topics_blocked_by_dead()
    messages = all_rows(OutboxMessage, alias).filter(status="dead").exclude(aggregate_id="")
    by_topic = messages.order_by().values_list("topic").annotate(Count("id"))
    count: int = sum(number for topic, number in by_topic if topic in blocking)
    if has_table(Delivery, alias):
        deliveries = all_rows(Delivery, alias).filter(status="dead", blocks_when_dead=True)
        count += deliveries.exclude(ordering_key=None).count()
    return count


def _refusals(alias: str) -> list[str]:
    """Return one error for each topic whose recent events have a field that would be sent in plaintext."""
    from django_outbox.event_types.registry import find_event_type, marking_event_types
    from django_outbox.producer import validation

    if not marking_event_types():
        return []
    events = all_rows(OutboxMessage, alias).filter(kind__in=(Kind.EVENT, Kind.DEBEZIUM))
    of_topics = events.order_by().values_list("topic").annotate(Max("id"))
    ids = {pk for _, pk in of_topics[:_SAMPLE]}
    ids.update(events.order_by("-id").values_list("id", flat=True)[:_SAMPLE])
    rows = events.filter(id__in=ids).values_list("topic", "schema_version", "payload")
    refusals = {}
    for topic, version, payload in rows.iterator(chunk_size=50):
        text = json.dumps(payload, ensure_ascii=False)
        try:
            if event_type := find_event_type(topic, version):
                validation.check_declared(event_type, payload, payload)
                validation.check_marked_elsewhere(event_type, text, payload)
            else:
                validation.check_untyped_payload(topic, text)
        except RefusedMessage as error:
            refusals[topic] = str(error)
    return sorted(refusals.values())
