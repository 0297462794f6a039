"""System checks of an outbox in MongoDB. They run even if the project has not installed this app."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.core.checks import CheckMessage, Error
from django.db import connections

from django_outbox.checks.databases import several_outboxes_unsupported
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, lacks_its_app, outbox_alias
from django_outbox.deliveries.destinations import delivering_publishers


def check_app(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the app which creates the collections is installed."""
    alias = outbox_alias()
    if _is_mongodb(alias) and lacks_its_app(alias):
        yield no_mongodb_app(alias)


def check_routes(**kwargs: Any) -> Iterator[CheckMessage]:
    """Refuse the routes that need deliveries: those with the database publisher or several publishers."""
    settings = outbox_settings()
    alias = outbox_alias()
    if not _is_mongodb(alias):
        return
    delivering = set(delivering_publishers(settings))
    for route in settings.routes.routes:
        if route.other_publishers or route.publisher in delivering:
            yield deliveries_on_mongodb(route.pattern, alias)


def check_list(**kwargs: Any) -> Iterator[CheckMessage]:
    """Refuse several outboxes if one of them is in MongoDB."""
    aliases = outbox_settings().databases
    if len(aliases) > 1 and any(map(_is_mongodb, aliases)):
        yield several_outboxes_unsupported("MongoDB")


def check_server(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Check that the server supports transactions. This check runs only with ``--database``."""
    alias = outbox_alias()
    if alias not in (databases or ()) or not _is_mongodb(alias):
        return
    database: Any = database_for(alias)
    if not database.has_transactions:
        yield no_transactions(alias)


def _is_mongodb(alias: str) -> bool:
    return alias in connections.settings and connections[alias].vendor == "mongodb"


def no_mongodb_app(alias: str) -> Error:
    return Error(
        f"The outbox uses the MongoDB database {alias!r}, but the app that creates its "
        "collections is not installed.",
        hint="Add 'django_outbox.mongodb' to INSTALLED_APPS, and run migrate.",
        id="django_outbox.E017",
    )


def no_transactions(alias: str) -> Error:
    return Error(
        f"The MongoDB server of the database {alias!r} is a standalone server, so it does "
        "not support transactions.",
        hint="Convert it to a single-member replica set: start mongod with --replSet rs0, and "
        "run rs.initiate() once in mongosh.",
        id="django_outbox.E018",
    )


def deliveries_on_mongodb(pattern: str, alias: str) -> Error:
    return Error(
        f"The route {pattern!r} in OUTBOX['ROUTES'] needs deliveries, which the MongoDB database"
        f" {alias!r} cannot store.",
        hint="On MongoDB, give each route one publisher: a broker or the local publisher.",
        id="django_outbox.E115",
    )
