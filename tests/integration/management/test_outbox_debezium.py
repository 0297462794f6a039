"""What outbox_debezium prints, and what it finds on a server whose log can be read."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from tests.integration.management.debezium_command import (
    BY_DEBEZIUM,
    KAFKA,
    checked,
    properties,
    remedy,
    run,
)
from tests.support.databases import on_postgresql_and_mysql, on_sqlite
from tests.support.postgresql_server import logical_database, postgresql_port

pytestmark = pytest.mark.slow

__all__ = ["logical_database", "postgresql_port"]

RABBITMQ = {
    "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
    "URL": "amqps://billing:tell-nobody@broker.example/shop",
    "EXCHANGE": "domain.events",
}


@on_postgresql_and_mysql
@pytest.mark.parametrize("to", [RABBITMQ, KAFKA], ids=["rabbitmq", "kafka"])
def test_no_password_is_printed(database, outbox_settings, to):
    outbox_settings(PUBLISHERS={"default": to}, ROUTES=BY_DEBEZIUM)
    text = run("--server")
    assert "tell-nobody" not in text
    assert properties(text)["debezium.source.database.password"] == "${DATABASE_PASSWORD}"


def test_kafka_connect_gets_json_and_rabbitmq_the_properties_of_debezium_server(
    database, outbox_settings
):
    outbox_settings(PUBLISHERS={"default": KAFKA}, ROUTES=BY_DEBEZIUM)
    config = json.loads(run())["config"]
    assert config["transforms.topic0.replacement"] == "invoices"
    outbox_settings(PUBLISHERS={"default": RABBITMQ})
    printed = properties(run())
    assert printed["debezium.sink.rabbitmq.exchange"] == "domain.events"
    assert printed["debezium.sink.rabbitmq.connection.ssl.validate.server.certificate"] == "true"
    assert properties(run("--user", "reader"))["debezium.source.database.user"] == "reader"


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"ROUTES": [("#", {})]}, "No route"),
        (
            {
                "PUBLISHERS": {
                    "default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
                }
            },
            "LocalPublisher",
        ),
        ({"PUBLISHERS": {"default": {**KAFKA, "TOPICS": {"invoice.*": "invoices"}}}}, "TOPICS"),
    ],
)
def test_what_debezium_cannot_do_is_refused_with_the_setting_that_asks_for_it(
    database, outbox_settings, changed, named
):
    outbox_settings(**{"PUBLISHERS": {"default": KAFKA}, "ROUTES": BY_DEBEZIUM, **changed})
    with pytest.raises(CommandError, match=named):
        run()


@pytest.mark.slow
def test_each_remedy_makes_right_what_it_is_given_for(logical_database, outbox_settings):
    wrong = checked()
    assert [each.split()[3] for each in wrong] == ["publication", "slot"]
    with connection.cursor() as cursor:
        cursor.execute(remedy("There is no publication"))
        cursor.execute(remedy("There is no slot"))
    assert ["No connector" in each for each in checked()] == [True]
    with connection.cursor() as cursor:
        cursor.execute("DROP PUBLICATION django_outbox")
        cursor.execute("CREATE PUBLICATION django_outbox FOR TABLE django_outbox_outboxmessage")
        cursor.execute(remedy("The publication"))
    assert len(checked()) == 1


def test_a_user_who_may_not_read_the_log_is_found(logical_database):
    with connection.cursor() as cursor:
        cursor.execute("CREATE ROLE reader LOGIN")
    out = StringIO()
    with pytest.raises(CommandError):
        call_command("outbox_debezium", "--check", "--user", "reader", stdout=out)
    assert "ALTER ROLE reader REPLICATION;" in out.getvalue()


@pytest.mark.parametrize(
    ("database", "lacks"),
    [("postgresql", "no publication"), ("mysql", "log_bin")],
    indirect=["database"],
)
def test_a_server_without_a_usable_log_is_found(database, lacks):
    assert any(lacks in each for each in checked())


@on_sqlite
def test_sqlite_has_no_log_for_debezium(database):
    with pytest.raises(CommandError, match="only from PostgreSQL, MySQL and MariaDB"):
        call_command("outbox_debezium", "--check")
