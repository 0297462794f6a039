"""List a project's outboxes: those of ``OUTBOX["DATABASES"]``, and those that tenants have for themselves."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache
from typing import NamedTuple
from uuid import UUID

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections, router

from django_outbox.conf import outbox_settings
from django_outbox.databases import (
    Choice,
    chosen,
    current_outbox,
    main_alias,
    outbox_alias,
    routed_alias,
    serving,
    set_to,
)
from django_outbox.foundation.orm.tables import is_configured
from django_outbox.foundation.orm.tenancy import Tenants, UnknownTenant, as_tenant, configured
from django_outbox.tenants import current_tenant, sharing_tenant


class OutboxTable(NamedTuple):
    """One outbox table."""

    database: str
    tenant: str | None = None
    """The tenant that has the outbox for itself, if any."""

    def served(self) -> AbstractContextManager[object]:
        """Return a block that serves this outbox, with its tenant active."""
        return serving(self.database) if configured() is None else self._served_as_tenant()

    @contextmanager
    def _served_as_tenant(self) -> Iterator[None]:
        with as_tenant(self.tenant), serving(self.database):
            yield


def outbox_in(alias: str) -> OutboxTable:
    """Return the outbox that the current tenant has in this database."""
    if sharing_tenant(apps.get_model("django_outbox", "OutboxMessage")):
        return OutboxTable(alias)
    return OutboxTable(alias, current_tenant())


def listed_aliases() -> tuple[str, ...]:
    """Return the databases that a command or a page covers unless it is given one.

    The result is empty without ``OUTBOX["DATABASES"]``, and while a tenant is active. Only the outbox of
    ``outbox_alias()`` is then covered.
    """
    listed = outbox_settings().databases
    return listed if listed and current_tenant() is None else ()


def has_tables_of(app_label: str, alias: str) -> bool:
    """Return False if the routers give this listed database an outbox, but exclude the webhook app's tables."""
    if app_label != "django_outbox_webhooks" or alias not in outbox_settings().databases:
        return True
    endpoint = apps.get_model(app_label, "Endpoint")
    message = apps.get_model("django_outbox", "OutboxMessage")
    # The routers may allow no migration at all, for example through a connection pooler.
    has_outbox = router.allow_migrate_model(alias, message)
    return router.allow_migrate_model(alias, endpoint) or not has_outbox


def serving_if_listed(alias: str) -> AbstractContextManager[object]:
    """Return ``serving(alias)`` if the alias is in ``OUTBOX["DATABASES"]``, or else a block that changes nothing."""
    return serving(alias) if alias in outbox_settings().databases else nullcontext()


def enqueuing_in(alias: str) -> AbstractContextManager[object]:
    """Return the block around a handler, whose messages go to the database of its transaction if it is listed."""
    if len(connections.settings) == 1:
        return nullcontext()
    with set_to(chosen, None):
        is_other = alias in outbox_settings().databases and alias != outbox_alias()
    return set_to(chosen, Choice(alias, is_named=False) if is_other else None)


def other_listed() -> set[str]:
    """Return the listed databases that have their own turn, while one of them is being served."""
    return set(outbox_settings().databases) - {outbox_alias()} if current_outbox() else set()


def serving_message(message_id: UUID) -> AbstractContextManager[object]:
    """Return a block that serves the listed outbox that has this message, or that changes nothing.

    :raises DatabaseError: No reachable outbox has the message, and one is unreachable.
    """
    rows = apps.get_model("django_outbox", "OutboxMessage").objects.filter(message_id=message_id)
    errors = []
    for alias in sorted(listed_aliases(), key=lambda each: each != outbox_alias()):
        try:
            if rows.using(alias).exists():
                return serving(alias)
        except DatabaseError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return nullcontext()


def all_outboxes() -> list[OutboxTable]:
    """Return the project's outboxes, and then that of each tenant that has its own.

    The tenants come in a random order, so that all get their turn if the time is not enough for all.
    """
    hook = configured()
    model = apps.get_model("django_outbox", "OutboxMessage")
    with as_tenant(None):
        routed = outbox_alias()
        aliases = outbox_settings().databases
        if not aliases and is_configured(routed) and router.allow_migrate_model(routed, model):
            aliases = (routed,)
    names = [] if hook is None else [str(each) for each in hook.names()]
    found = (_own_outbox(hook, name) for name in random.sample(names, len(names)))
    own = [each for each in found if each]
    owned = {each.database for each in own} - {routed}
    return [*(OutboxTable(alias) for alias in aliases if alias not in owned), *own]


def outbox_for_tenant(name: str | None) -> OutboxTable | None:
    """Return the outbox for a received event: the tenant's own, or else the project's main one.

    Return None if the tenant has none or does not exist, and only tenants have an outbox.
    """
    hook = configured()
    if hook is None:
        return OutboxTable(main_alias())
    if name and name.isprintable():
        with suppress(UnknownTenant):
            own = _own_outbox(hook, name)
            with hook.activate(name):  # The cached answer may be about a tenant that was deleted.
                if own is not None:
                    return own
    with hook.activate(None):
        alias = main_alias()
        model = apps.get_model("django_outbox", "OutboxMessage")
        has_outbox = is_configured(alias) and router.allow_migrate_model(alias, model)
    return OutboxTable(alias) if has_outbox else None


def by_database(outboxes: Iterable[OutboxTable]) -> dict[str, list[OutboxTable]]:
    """Group the outboxes by the alias of their database."""
    groups: dict[str, list[OutboxTable]] = {}
    for each in outboxes:
        groups.setdefault(each.database, []).append(each)
    return groups


def other_owner(alias: str) -> str | None:
    """Return the tenant that has this listed outbox for itself, unless that tenant is active."""
    hook = configured()
    if hook is None or alias not in outbox_settings().databases:
        return None
    with set_to(chosen, None):
        active = current_tenant()
        if active is not None and _own_outbox(hook, active) == OutboxTable(alias, active):
            return None
        with hook.activate(None):
            if routed_alias() == alias:
                return None
        names = [str(each) for each in hook.names()]
        owners = [name for name in names if _own_outbox(hook, name) == OutboxTable(alias, name)]
    return owners[0] if len(owners) == 1 else None


@cache  # Activating a tenant may take queries, and a tenant's outbox does not move.
def _own_outbox(hook: Tenants, tenant: str) -> OutboxTable | None:
    with hook.activate(tenant):
        is_shared = hook.is_shared(apps.get_model("django_outbox", "OutboxMessage"))
        return None if is_shared else OutboxTable(outbox_alias(), tenant)
