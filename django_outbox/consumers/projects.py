"""Record which projects use an outbox's tables, because two of them would take each other's events.

A project is known by its ``SOURCE``, and the time of its last use is a row of ``WakeUpCount``. Sharing is only
a warning, because one project may have several sources, and staging may have a copy of its data.

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import timedelta
from time import monotonic
from typing import Any, Final, TextIO

from django.apps.registry import Apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import router
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.consumers.running_routes import record_routes
from django_outbox.context import fitted
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.models import WakeUpCount

logger = get_logger("django_outbox.operations")

#: The id in ``SILENCED_SYSTEM_CHECKS`` that turns the warning off.
WARNING_ID: Final = "django_outbox.W033"
#: For how long a project counts as a user of the tables.
RECENT: Final = timedelta(days=1)
#: The seconds after which a running process records its project again.
_INTERVAL: Final = 3600.0
_PREFIX: Final = "source "


def record_project(alias: str) -> None:
    """Store that this project uses the tables in this database now."""
    name = _own_row()
    rows = WakeUpCount.objects.using(alias)
    if not rows.filter(job=name).update(sent_at=DatabaseNow()):
        rows.get_or_create(job=name, defaults={"sent_at": DatabaseNow()})


def other_projects(alias: str) -> tuple[str, ...]:
    """Return the other sources that have recently used these tables, or none if the warning is silenced."""
    if WARNING_ID in settings.SILENCED_SYSTEM_CHECKS:
        return ()
    recent = WakeUpCount.objects.using(alias).filter(
        job__startswith=_PREFIX, sent_at__gt=DatabaseNow() - RECENT
    )
    names = recent.exclude(job=_own_row()).values_list("job", flat=True)
    return tuple(sorted(name.removeprefix(_PREFIX) for name in names))


def _own_row() -> str:
    return fitted(f"{_PREFIX}{outbox_settings().source}", 255)


def sharing_problem(others: tuple[str, ...]) -> str:
    """Return the sentences that name this project and the others."""
    text = _(
        "Another project has used this outbox's tables within the last day. Its SOURCE is %(others)s,"
        " and this project's is %(own)s. Projects that share the tables take each other's events."
    )
    return text % {"others": ", ".join(map(repr, others)), "own": repr(outbox_settings().source)}


def sharing_advice() -> str:
    """Return what to do about ``sharing_problem()``."""
    text = _(
        "Give each project its own database or schema, and then replay the events of that time. If both"
        " are the same project, or this is a copy of its data, add '%s' to SILENCED_SYSTEM_CHECKS."
    )
    return text % WARNING_ID


class ProjectRecord:
    """Records the project and its routes when a relay or a worker starts, and again while it runs."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._due = 0.0
        self._logged: tuple[str, ...] = ()

    def renew(self) -> None:
        """Record the project if that is due, and log a warning if the other projects have changed."""
        if monotonic() < self._due:
            return
        record_project(self._alias)
        record_routes(self._alias)
        others = other_projects(self._alias)
        self._due = monotonic() + _INTERVAL
        if others and others != self._logged:
            extra = {"event": "database_shared", "database": self._alias}
            logger.warning("%s %s", sharing_problem(others), sharing_advice(), extra=extra)
        self._logged = others


def record_after_migrate(
    *, using: str, apps: Apps | None = None, stdout: TextIO | None = None, **kwargs: Any
) -> None:
    """Record the project, and warn of other ones. This is a ``post_migrate`` receiver."""
    if apps is None or not router.allow_migrate_model(using, WakeUpCount):
        return  # The sender is flush, or the table is elsewhere.
    # The checks report invalid settings, and the table may be missing after migrating backwards.
    with suppress(ImproperlyConfiguredOutbox, LookupError, DatabaseError), serving_if_listed(using):
        apps.get_model(WakeUpCount._meta.label)
        if using != outbox_alias():
            return  # Without a router, every database gets the tables.
        record_project(using)
        if others := other_projects(using):
            lines = f"WARNING: {sharing_problem(others)}\n  {sharing_advice()}\n"
            (stdout or sys.stdout).write(lines)
