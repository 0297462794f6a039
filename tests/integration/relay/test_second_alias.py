"""A relay may use a second alias of the project's database, for example to bypass a pooler."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import database_for
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from tests.support.aliases import set_up
from tests.support.databases import on_mysql
from tests.support.proxy import TcpProxy
from tests.testapp.models import Invoice

LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


class WritesToDefault:
    def db_for_write(self, model, **hints):
        return "default"


@pytest.mark.parametrize(
    ("database", "alias"),
    [("postgresql", "postgresql"), ("mysql", "mysql")],
    indirect=["database"],
)
def test_the_inbox_row_rolls_back_with_the_handler_if_the_relay_uses_a_second_alias(
    database, alias, settings, outbox_settings
):
    settings.DATABASE_ROUTERS = [WritesToDefault()]
    outbox_settings(PUBLISHERS=LOCAL, BACKOFF_BASE=20)
    errors = [ValueError()]
    with isolated_registry():

        @consumer("invoice.*", name="copies")
        def copy(message):
            Invoice.objects.create(number="copy")
            if errors:
                raise errors.pop()

        with transaction.atomic():
            enqueue("invoice.issued", {})
        for _ in range(2):
            Outbox().make_due()
            Relay(database_for(alias)).drain()
    assert not errors
    assert Invoice.objects.count() == 1


@on_mysql
def test_mysql_is_recognised_as_the_same_database_under_another_address(database):
    host = database.connection.settings_dict["HOST"]
    port = int(database.connection.settings_dict["PORT"] or 3306)
    with TcpProxy(host, port) as proxy, set_up(HOST="127.0.0.1", PORT=proxy.port):
        assert database_for("mysql").is_same_as("default")
    with set_up(NAME="information_schema"):
        assert not database_for("mysql").is_same_as("default")
