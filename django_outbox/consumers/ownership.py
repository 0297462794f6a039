"""Keep an outbox's tables to one project, because two would take each other's events.

A project is known by its ``SOURCE``. The first one to migrate or serve the tables becomes their owner. Producers
are not checked, because an event gets its source only when it is published.

Tests are exempt, because they override ``OUTBOX`` and keep their databases while the settings change.
"""

from __future__ import annotations

from datetime import datetime

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.models import Owner


class TablesOfAnotherProject(ImproperlyConfiguredOutbox):
    """The outbox's tables belong to a project with another ``SOURCE``. No message was touched."""

    def __init__(self, alias: str, owner: str) -> None:
        super().__init__(
            f"The outbox's tables in the database {alias!r} belong to another project, whose SOURCE is"
            f" {owner!r}. This project's SOURCE is {outbox_settings().source!r}. Projects that share the"
            " tables take each other's events, so give each its own database or schema. If both are"
            " the same project, set the same OUTBOX['SOURCE'] for all of its processes. If you have"
            " changed SOURCE on purpose, or this is a copy of the other project's data, run: manage.py"
            " outbox_consumers --adopt-tables"
        )


def require_ownership(alias: str) -> None:
    """Raise ``TablesOfAnotherProject`` unless the tables are this project's. Take them if they have no owner."""
    if is_running_tests():
        return
    source = outbox_settings().source
    owners = Owner.objects.using(alias)
    owner, _ = owners.get_or_create(id=Owner.ID, defaults={"source": source})
    if owner.source != source:
        raise TablesOfAnotherProject(alias, owner.source)


def refuse_other_owner(alias: str) -> None:
    """Raise ``TablesOfAnotherProject`` if the database has another project's tables. Write nothing."""
    if is_running_tests() or not has_table(Owner, alias):
        return
    owner = owner_of(alias)
    if owner not in (None, outbox_settings().source):
        raise TablesOfAnotherProject(alias, str(owner))


def owner_of(alias: str) -> str | None:
    """Return the ``SOURCE`` that the tables belong to, or None if no project has used them."""
    return Owner.objects.using(alias).values_list("source", flat=True).first()


def adopt(alias: str) -> None:
    """Make this project the owner of tables that belong to another one."""
    Owner.objects.using(alias).update(source=outbox_settings().source, adopted_at=DatabaseNow())


def adopted_at(alias: str) -> datetime | None:
    """Return when the tables last changed their ``SOURCE``, or None if they never have."""
    return Owner.objects.using(alias).values_list("adopted_at", flat=True).first()
