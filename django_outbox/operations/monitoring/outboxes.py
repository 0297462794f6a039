"""The status of several outboxes: which cannot be read, and which databases were left out."""

from __future__ import annotations

from django.db import connections, router
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import is_refused_login
from django_outbox.databases.errors import describe_error, failure_to_connect
from django_outbox.encryption.scanning.locations import is_replica
from django_outbox.foundation.orm.tables import database_identity, has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import OutboxMessage
from django_outbox.operations.diagnoses import Diagnosis, Level
from django_outbox.runtime.visiting import read_each
from django_outbox.tenants import current_tenant


def unreadable(alias: str, error: Exception) -> Diagnosis:
    """Return the problem that reading the outbox in this database has raised this error."""
    text = _("The outbox in the database %(alias)r cannot be read (%(error)s).")
    reason = type(error.__cause__ or error).__name__
    details = ""
    if failure := failure_to_connect(error):
        details = describe_error(error)  # It names the host and the user, so it is not public.
        if is_refused_login(alias, failure):
            reason = _("the server has refused the login")
    summary = text % {"alias": alias, "error": reason}
    return Diagnosis("database", Level.ERROR, alias, summary, details=details)


def left_out() -> list[str]:
    """Return the other databases that have an outbox table, and that the status does not cover."""
    if current_tenant() is not None:
        return []
    covered = {database_identity(each) for each in outbox_settings().databases or [outbox_alias()]}
    others = [
        alias
        for alias in connections
        if database_identity(alias) not in covered
        and is_configured(alias)
        and not connections[alias].settings_dict["TEST"].get("MIRROR")
        # With tenants, a router's answer may depend on the active one.
        and (configured() or router.allow_migrate_model(alias, OutboxMessage))
    ]
    found = read_each(others, lambda it: has_table(OutboxMessage, it) and not is_replica(it))
    return [alias for alias, result in found.items() if result is True]


def left_out_note(aliases: list[str]) -> str:
    """Return the sentences that name the result of ``left_out()``, or "" if it is empty."""
    text = _(
        "This status leaves out other databases that have outbox tables: %(aliases)s. If they get"
        ' messages, list all outboxes in OUTBOX["DATABASES"].'
    )
    return text % {"aliases": ", ".join(aliases)} if aliases else ""
