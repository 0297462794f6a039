"""A PostgreSQL server of the tests' own, whose log can be read: ``wal_level = logical``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.db.utils import ConnectionHandler
from pytest_django.plugin import DjangoDbBlocker

from django_outbox.databases import Database, database_for
from tests.support.aliases import point_default_at
from tests.support.database_servers import PostgreSQLServer
from tests.support.services import env


@pytest.fixture(scope="module")
def postgresql_port() -> Iterator[int]:
    """The port of a server for the tests of one module; its user is ``postgres``, without a password."""
    with PostgreSQLServer("wal_level=logical") as server:
        yield server.port


@pytest.fixture
def logical_database(
    postgresql_port: int, django_db_setup: None, django_db_blocker: DjangoDbBlocker
) -> Iterator[Database]:
    """The server's database in place of the usual one, with the outbox's tables and real commits."""
    url = f"postgres://postgres@127.0.0.1:{postgresql_port}/postgres"
    configured = ConnectionHandler({"default": {}, "logical": env.db_url_config(url)}).settings
    connections.settings["logical"] = configured["logical"]
    with django_db_blocker.unblock():
        point_default_at("logical")
        try:
            call_command("migrate", "django_outbox", verbosity=0)
            for model in apps.get_app_config("django_outbox").get_models():
                model._base_manager.all().delete()
            yield database_for("default")
        finally:
            connections.close_all()
            point_default_at(settings.TEST_DEFAULT_DATABASE)
            del connections.settings["logical"]
