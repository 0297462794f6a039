"""Warn when ``migrate`` finds that a release gives topics a publisher which the running relays do not know.

A relay routes by its own settings, so it publishes the new code's events only to their former publishers. Relays
and workers therefore record their routes in a row of ``WakeUpCount``.

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from typing import Any, Final, TextIO, TypeAlias

from django.apps.registry import Apps
from django.db import Error as DatabaseError
from django.db import router

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import EVENT_KINDS, covers, intersection
from django_outbox.models import WakeUpCount

_ROW: Final = "routes"

#: The publishers of each pattern, in the order of the routes.
_Routes: TypeAlias = dict[str, list[str]]


def record_routes(alias: str) -> None:
    """Store the routes of this relay or worker."""
    text = json.dumps(_own_routes())
    rows = WakeUpCount.objects.using(alias)
    if not rows.filter(job=_ROW).update(details=text):
        rows.get_or_create(job=_ROW, defaults={"details": text})


def warn_after_migrate(
    *, using: str, apps: Apps | None = None, stdout: TextIO | None = None, **kwargs: Any
) -> None:
    """Compare the routes with the recorded ones. This is a ``post_migrate`` receiver."""
    if apps is None or not router.allow_migrate_model(using, WakeUpCount):
        return  # The sender is flush, or the table is elsewhere.
    # The checks report invalid settings, and the column may be missing after migrating backwards.
    with suppress(ImproperlyConfiguredOutbox, LookupError, DatabaseError), serving_if_listed(using):
        fields = apps.get_model(WakeUpCount._meta.label)._meta.get_fields()
        if using != outbox_alias() or "details" not in [field.name for field in fields]:
            return
        row = WakeUpCount.objects.using(using).filter(job=_ROW).first()
        running = json.loads(row.details) if row and row.details else {}
        if added := dict(_added_publishers(running, _own_routes())):
            (stdout or sys.stdout).write(_warning(added, using))


def _own_routes() -> _Routes:
    routes: _Routes = {}
    for route in outbox_settings().routes.of_kind(*EVENT_KINDS).routes:
        routes.setdefault(route.pattern, list(route.publishers))
    return routes


def _added_publishers(former: _Routes, current: _Routes) -> Iterator[tuple[str, list[str]]]:
    """Yield the patterns that have gained publishers, with those. Without a former route, an event waits."""
    if former == current:
        return
    for pattern, former_pattern in product(current, former):
        added = [each for each in current[pattern] if each not in former[former_pattern]]
        if not added:
            continue
        earlier = _patterns_before(pattern, current) + _patterns_before(former_pattern, former)
        for shared in intersection(pattern, former_pattern):
            if not covers(earlier, shared):
                yield shared, added


def _patterns_before(pattern: str, routes: _Routes) -> list[str]:
    patterns = list(routes)
    return patterns[: patterns.index(pattern)]


def _warning(added: _Routes, alias: str) -> str:
    changes = [f"{pattern!r} to {', '.join(publishers)}" for pattern, publishers in added.items()]
    replay = ["outbox_replay", "--since", read_clock(alias).strftime("%Y-%m-%dT%H:%M:%SZ")]
    for pattern in added:
        replay += ["--topic", pattern]
    return (
        f"WARNING: The settings now send {' and '.join(changes)}, but the workers and relays that ran"
        " last do not know that. They can publish such events without sending them there.\n"
        "  Stop those processes before the new code enqueues these events. Otherwise, send them"
        f" afterwards, although out of order: manage.py {shlex.join(replay)}\n"
    )
