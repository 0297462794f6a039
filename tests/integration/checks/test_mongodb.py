"""The checks of an outbox in MongoDB."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest
from django.core.checks import run_checks

from django_outbox import enqueue
from django_outbox.checks.databases import check_database
from django_outbox.databases import Database
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.mongodb.checks import check_app, check_server
from tests.support.databases import on_mongodb
from tests.support.mongodb import another_server

pytestmark = on_mongodb


def test_without_its_app_nobody_would_make_the_collections(
    database: Database, settings: Any
) -> None:
    assert not [*check_database(), *check_app()]
    settings.INSTALLED_APPS = [
        app for app in settings.INSTALLED_APPS if app != "django_outbox.mongodb"
    ]
    assert [message.id for message in (*check_database(), *check_app())] == ["django_outbox.E017"]
    assert "django_outbox.E017" in [each.id for each in run_checks(tags=["django_outbox"])]


def test_a_server_that_stands_alone_is_refused_with_what_to_do(database: Database) -> None:
    with another_server(is_standalone=True):
        [message] = check_server(databases=["default"])
        assert message.id == "django_outbox.E018"
        with (
            pytest.raises(ImproperlyConfiguredOutbox, match=r"--replSet rs0"),
            database.atomic(),
        ):
            enqueue("invoice.issued", {}, message_id=uuid4())
