"""System checks of the setting ``OUTBOX_TENANTS``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.apps import apps
from django.core import checks
from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError
from django.db import router

from django_outbox.databases import alias_for, outbox_alias
from django_outbox.foundation.orm.tenancy import configured, operator_tenants
from django_outbox.models import ProcessedMessage


def check_hook(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that ``OUTBOX_TENANTS`` is valid, and that it is set if django-tenants is installed."""
    if operator_tenants() is None:
        yield checks.Error(
            "OUTBOX_OPERATOR_TENANTS is ignored, because it is not a list of tenant names.",
            hint='Write OUTBOX_OPERATOR_TENANTS = ["name"].',
            id="django_outbox.E052",
        )
    try:
        hook = configured()
    except ImproperlyConfigured as error:
        yield checks.Error(str(error), hint="See docs/howto/tenants.md.", id="django_outbox.E050")
        return
    if hook is None and apps.is_installed("django_tenants"):
        yield checks.Error(
            "django-tenants is installed, but OUTBOX_TENANTS is not set. Consumers and tasks do not run"
            " in the tenant that enqueued their message, and equal ids of two tenants can collide.",
            hint='Set OUTBOX_TENANTS = "django_outbox.tenants.DjangoTenants".',
            id="django_outbox.E051",
        )


def check_routing(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Check that each tenant's outbox and inbox are in the same database as its models.

    This check runs only with ``--database``.
    """
    # The table of tenants does not exist before the first migrate, and check_hook reports the setting.
    with suppress(DatabaseError, ImproperlyConfigured):
        hook = configured()
        if hook is None or not databases:
            return
        with hook.activate(None):
            without_tenant = _written_to()
        # While one tenant is being migrated, only that tenant is checked.
        for name in list(hook.names()) if hook.current() is None else [hook.current()]:
            with hook.activate(name):
                moved = _written_to() - without_tenant
                used = {outbox_alias(), alias_for(ProcessedMessage)}
            if moved & set(databases) and not used <= moved:
                yield checks.Warning(
                    f"The models of the tenant {name!r} are written to {', '.join(sorted(moved))}, but"
                    f" its outbox and inbox use {', '.join(sorted(used))}. They cannot share a"
                    " transaction, so an effect can happen twice.",
                    hint="Route the app django_outbox to the tenant's database, and leave out"
                    " OUTBOX['DATABASE'].",
                    id="django_outbox.W051",
                )


def _written_to() -> set[str]:
    """Return the databases that the routers choose for the models of other apps."""
    models = (m for m in apps.get_models() if not m._meta.app_label.startswith("django_outbox"))
    return {router.db_for_write(model) for model in models}
