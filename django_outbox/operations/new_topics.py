"""Warn when ``migrate`` finds that a release sends further topics to a queue of ``SEND_TO``.

A relay routes by its own settings. So the relays of the previous release publish the new code's events
without that queue, if the events have another destination. The last ``SEND_TO`` is a row of ``WakeUpCount``.

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, TextIO

from django.apps.registry import Apps
from django.core.exceptions import FieldDoesNotExist
from django.db import Error as DatabaseError
from django.db import router

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import covers
from django_outbox.models import WakeUpCount

_ROW: Final = "send to"


def warn_after_migrate(
    *, using: str, apps: Apps | None = None, stdout: TextIO | None = None, **kwargs: Any
) -> None:
    """Store ``SEND_TO``, and warn of its new topics. This is a ``post_migrate`` receiver."""
    if apps is None or not router.allow_migrate_model(using, WakeUpCount):
        return  # The sender is flush, or the table is elsewhere.
    # The checks report invalid settings, and the column may be missing after migrating backwards.
    expected = (ImproperlyConfiguredOutbox, LookupError, FieldDoesNotExist, DatabaseError)
    with suppress(*expected), serving_if_listed(using):
        apps.get_model(WakeUpCount._meta.label)._meta.get_field("details")
        if using != outbox_alias():
            return  # Without a router, every database gets the tables.
        for queue, patterns in _store_and_compare(using):
            (stdout or sys.stdout).write(_warning(queue, patterns, using))


def _store_and_compare(alias: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each queue that has gained topics since the last call, with their patterns."""
    current = {queue: list(entry) for queue, entry in outbox_settings().celery.send_to.items()}
    text = json.dumps(current)
    row, _ = WakeUpCount.objects.using(alias).get_or_create(job=_ROW, defaults={"details": text})
    former = json.loads(row.details or text)
    if row.details != text:
        row.details = text
        row.save(using=alias, update_fields=["details"])
    for queue, patterns in current.items():
        if added := [each for each in patterns if not covers(former.get(queue, []), each)]:
            yield queue, added


def _warning(queue: str, patterns: list[str], alias: str) -> str:
    entry = outbox_settings().celery.send_to[queue]
    if isinstance(entry, Mapping):
        tasks = sorted({entry[pattern] for pattern in patterns})
        targets = [["--consumer", task, "--queue", queue] for task in tasks]
    else:
        targets = [["--consumer", queue]]
    now = read_clock(alias).strftime("%Y-%m-%dT%H:%M:%SZ")
    replays = [shlex.join(["outbox_replay", *target, "--since", now]) for target in targets]
    return (
        f"WARNING: SEND_TO now sends {', '.join(map(repr, patterns))} to the queue {queue!r}. Workers"
        " and relays with the previous settings can publish such events without sending them there.\n"
        "  Stop those processes before the new code enqueues these events. Otherwise, run this after"
        " they have stopped:\n"
    ) + "".join(f"  manage.py {replay}\n" for replay in replays)
