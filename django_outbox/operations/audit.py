"""The audit log, which has one entry for each action of an operator."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from django.db import connections, transaction
from django.db.models import Model, QuerySet
from django.utils import translation
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_parameter, read_clock
from django_outbox.databases.transactions import AUTOCOMMIT_IS_OFF
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import printable, shortened
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured, confined_tenant
from django_outbox.models import AuditEntry, AuditOrigin, AuditOutcome
from django_outbox.operations.audit_trail import acting_as
from django_outbox.tenants import current_tenant, retirement_of, sharing_tenant

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django_stubs_ext import StrOrPromise

    from django_outbox.encryption.audit import AuditReport
    from django_outbox.operations.messages.selection import Selection

logger = get_logger(__name__)

#: The maximum number of characters that are stored of each text.
_LONGEST: Final = 1_000
_HIDDEN: Final = "…"

#: The name that the admin shows for each action. The keys are stored, so they must not change.
ACTION_LABELS: dict[str, StrOrPromise] = {
    "messages.requeue": _("Requeue messages"),
    "messages.discard": _("Discard messages"),
    "messages.restore": _("Restore messages"),
    "messages.replay": _("Replay messages"),
    "messages.import": _("Import messages"),
    "messages.prune": _("Delete expired rows"),
    "messages.reveal": _("Reveal personal data"),
    "messages.search": _("Search the arguments of a task"),
    "deliveries.requeue": _("Requeue or retry a consumer's messages"),
    "deliveries.discard": _("Discard a consumer's messages"),
    "deliveries.restore": _("Restore a consumer's messages"),
    "deliveries.stop": _("Stop a running task or consumer"),
    "dead_letters.requeue": _("Requeue dead letters"),
    "dead_letters.discard": _("Discard dead letters"),
    "dead_letters.move": _("Move dead letters to the table"),
    "dead_letters.reveal": _("Reveal personal data of a dead letter"),
    "calls.resolve": _("Resolve external calls"),
    "consumers.dismiss_missing": _("Dismiss missing events"),
    "consumers.merge": _("Merge two stored consumers"),
    "consumers.remove": _("Remove a stored consumer"),
    "consumers.remove_patterns": _("Remove patterns of a stored consumer"),
    "consumers.adopt_tables": _("Adopt the tables of another source"),
    "consumers.merge_source": _("Merge the sequences of two sources"),
    "consumers.reset_sequences": _("Reset a consumer's sequences"),
    "persons.erase": _("Erase persons"),
    "persons.export": _("Export a person's data"),
    "keys.export": _("Export a topic's key"),
    "keys.forget": _("Forget a receiver of keys"),
    "keys.destroy": _("Destroy a key"),
    "keys.decrypt": _("Decrypt a column"),
    "keys.reencrypt": _("Re-encrypt stored values"),
    "consumers.store": _("Store the consumers"),
    "topology.declare": _("Create exchanges, queues and topics"),
    "tenants.retire": _("Retire a tenant"),
    "schedules.run": _("Run a schedule now"),
    "schedules.pause": _("Pause a schedule"),
    "schedules.resume": _("Resume a schedule"),
    "pause": _("Pause"),
    "resume": _("Resume"),
}


def name_actions(labels: Mapping[str, StrOrPromise]) -> None:
    """Register display names for another app's actions in the audit log, keyed by action code."""
    ACTION_LABELS.update(labels)


@dataclass(frozen=True, slots=True)
class Actor:
    """The operator whom the audit log names for an action, and where the action was started."""

    name: str
    origin: AuditOrigin = AuditOrigin.PYTHON
    user_id: str = ""

    @classmethod
    def of_request(cls, request: HttpRequest) -> Actor:
        """Return an ``Actor`` for the admin user who made this request."""
        return cls(user_name(request.user), AuditOrigin.ADMIN, str(request.user.pk))

    @classmethod
    def of_command(cls) -> Actor:
        """Return an ``Actor`` named ``account@host`` for the person who runs this management
        command.

        With ``sudo``, the account is that of the user who ran ``sudo``.
        """
        try:
            account = os.environ.get("SUDO_USER") or getpass.getuser()
        except KeyError, OSError:  # A container may run with a user id that has no name.
            account = "?"
        return cls(f"{account}@{socket.gethostname()}", AuditOrigin.COMMAND)


def user_name(user: Any) -> str:
    """Return the user's login, or a name such as ``user 7`` if the login may be encrypted."""
    login = user.get_username()
    fields = user._meta.concrete_fields if isinstance(user, Model) else ()
    plain = {field.name for field in fields if not hasattr(field, "is_encrypted")}
    if len(plain) == len(fields):
        return str(login)
    # get_username() may be overridden, and USERNAME_FIELD may name a property.
    if user.USERNAME_FIELD in plain and login == getattr(user, user.USERNAME_FIELD):
        return str(login)
    return f"user {user.pk}"


def described(selection: Selection) -> str:
    """Describe a selection's filters in English for the audit log.

    The aggregate id, the correlation id, the causation id and the error text are masked, because they
    could identify a person.
    """
    hidden = {
        name: _HIDDEN
        for name in ("aggregate_id", "correlation_id", "causation_id", "error")
        if getattr(selection, name)
    }
    with translation.override(None):
        return replace(selection, **hidden).describe()  # type: ignore[arg-type]


def entries() -> QuerySet[AuditEntry]:
    """Return the audit log entries that may be shown.

    If a tenant is active and shares the table with others, these are only its own entries.
    Otherwise, and for a tenant in ``OUTBOX_OPERATOR_TENANTS``, they are all entries.
    """
    rows = AuditEntry.objects.using(outbox_alias())
    tenant = confined_tenant(AuditEntry)
    if retirement := retirement_of(tenant):  # Leave out a deleted tenant of the same name.
        rows = rows.filter(started_at__gt=retirement.retired_at)
    return rows if tenant is None else rows.filter(tenant=tenant[:255])


def new_entry(action: str, selection: Selection | str, by: Actor, reason: str = "") -> AuditEntry:
    """Return a new, unsaved audit log entry that says who applies which action to what, and why."""
    return AuditEntry(
        tenant=(sharing_tenant(AuditEntry) or "")[:255],
        origin=by.origin,
        actor=storable(by.name),
        user_id=by.user_id[:255],
        action=action,
        selection=storable(selection if isinstance(selection, str) else described(selection)),
        reason=storable(reason),
    )


def storable(text: str) -> str:
    """Return the text as one line of limited length that every database accepts."""
    return shortened(printable(text), _LONGEST)


def now() -> datetime:
    """Return the current time by the clock of the audit log's database, ready to be stored or
    compared.
    """
    alias = outbox_alias()
    return as_parameter(read_clock(alias), connections[alias])


def require_autocommit(alias: str) -> None:
    """Raise ``ImproperlyConfiguredOutbox`` if the database has ``AUTOCOMMIT`` off and no ``atomic()``
    block is open.

    An audit log entry that is written in that state would never be committed.
    """
    connection = connections[alias]
    if not connection.settings_dict["AUTOCOMMIT"] and not connection.in_atomic_block:
        raise ImproperlyConfiguredOutbox(AUTOCOMMIT_IS_OFF.format(alias=alias))


@contextmanager
def audited(
    action: str, selection: Selection | str, *, by: Actor | None = None, reason: str = ""
) -> Iterator[AuditEntry]:
    """Record the action that runs in this block as one entry of the audit log.

    Set ``count`` on the yielded entry, and optionally ``skipped``, ``details`` and ``outcome``. If
    the block raises an exception, the entry is marked as failed with the exception's class, or as
    cancelled after Ctrl-C. If the process is killed, the entry stays unfinished.

    If the entry cannot be written, an action in the admin does not run. Any other action runs and logs
    a warning, because commands are needed most when the database is in trouble.

    :param action: A key of ``ACTION_LABELS``.
    :param selection: What the action applies to. A string must not contain personal data.
    :param by: Who acts. The default is the account that runs this command.
    :param reason: The operator's reason.
    """
    entry = new_entry(action, selection, by or Actor.of_command(), reason)
    writer = _Writer(entry)
    writer.write(must=entry.origin == AuditOrigin.ADMIN)
    try:
        with acting_as(entry):
            yield entry
    except KeyboardInterrupt:
        entry.outcome = AuditOutcome.CANCELLED
        writer.reconnect()
        raise
    except BaseException as error:
        if entry.outcome == AuditOutcome.UNFINISHED:
            # The exception's text may contain personal data.
            entry.outcome, entry.details = AuditOutcome.FAILED, type(error).__name__
        raise
    else:
        if entry.outcome == AuditOutcome.UNFINISHED:
            entry.outcome = AuditOutcome.PARTIAL if entry.skipped else AuditOutcome.DONE
    finally:
        if writer.rows:
            writer.write()


class _Writer:
    """Saves an audit log entry, and updates it on later writes even if another tenant is active then."""

    def __init__(self, entry: AuditEntry) -> None:
        self.entry = entry
        self.rows: dict[str | None, tuple[str, int]] = {}
        """The database alias and the id of the entry's row, by tenant."""

    def write(self, *, must: bool = False) -> None:
        """Save the entry. If that fails, raise the error if ``must`` is set, or else log it.

        A command continues without its entry, because it must work on a broker while the database
        is down.
        """
        try:
            hook = configured()
            for tenant in list(self.rows) or _tenants_with_log():
                is_active = tenant == current_tenant()
                with nullcontext() if hook is None or is_active else hook.activate(tenant):
                    self._write_for(tenant)
        except Exception as error:
            if must:
                raise
            logger.warning(
                "The action %s by %s could not be written to the audit log (%s). Check that the"
                " outbox's database is reachable and migrated.",
                self.entry.action,
                self.entry.actor,
                type(error).__name__,
                extra={"event": "audit_failed", "action": self.entry.action},
            )

    def reconnect(self) -> None:
        """Make the next write use a new connection, because an interrupted query can leave one unusable."""
        for alias, _pk in self.rows.values():
            if not connections[alias].in_atomic_block:
                connections[alias].close()

    def _write_for(self, tenant: str | None) -> None:
        entry = self.entry
        alias, entry.pk = self.rows.get(tenant) or (outbox_alias(), None)
        connection = connections[alias]
        require_autocommit(alias)
        # The savepoint keeps the caller's transaction usable if the table is missing.
        with transaction.atomic(using=alias) if connection.in_atomic_block else nullcontext():
            entry.updated_at = as_parameter(read_clock(alias), connection)
            if tenant not in self.rows:
                entry.started_at = entry.updated_at
            entry.details = storable(entry.details)
            entry.save(using=alias)
        self.rows[tenant] = (alias, entry.pk)


def _tenants_with_log() -> list[str | None]:
    """Return the names of the tenants in whose audit logs a new entry must be written.

    Normally that is the active tenant, or ``[None]`` if none is active. If none is active and the
    audit log's table exists only inside tenants, it is all tenants.
    """
    hook, alias = configured(), outbox_alias()
    if hook is None or hook.current() is not None:
        return [current_tenant()]
    if is_configured(alias) and has_table(AuditEntry, alias):
        return [None]
    return [str(name) for name in hook.names()]


def expired(alias: str) -> QuerySet[AuditEntry] | None:
    """Return the entries that pruning should delete, or None if they are kept forever."""
    age = outbox_settings().retention.audit
    if age is None or not has_table(AuditEntry, alias):
        return None
    old = AuditEntry.objects.using(alias).filter(updated_at__lt=DatabaseNow() - age)
    return old.order_by("updated_at")


@contextmanager
def record_report(
    report: AuditReport, request: HttpRequest | None, **kwargs: Any
) -> Iterator[None]:
    """Add an action of the encryption app to the audit log. This receives ``action_starting``."""
    by = None if request is None else Actor.of_request(request)
    with audited(report.action, report.selection, by=by) as entry:
        try:
            yield
        finally:
            entry.count, entry.skipped = report.count, report.skipped
