"""The checks of ``OUTBOX["DATABASES"]``."""

import pytest

from django_outbox.brokers.debezium import checks as debezium_checks
from django_outbox.checks.databases import check_list


@pytest.fixture
def found(settings):
    if settings.TEST_DEFAULT_DATABASE in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")

    def ids(**outbox):
        settings.OUTBOX = {"DATABASES": ["default", "sqlite"], **outbox}
        return [each.id for each in check_list()]

    return ids


def test_different_databases_pass(found):
    assert found() == []


def test_two_aliases_of_one_database_are_refused(found, settings):
    assert found(DATABASES=["default", settings.TEST_DEFAULT_DATABASE]) == ["django_outbox.E230"]


def test_debezium_is_refused(found):
    assert found(ROUTES=[("#", {"published_by": "debezium"})]) == []
    assert [each.id for each in debezium_checks.check_list()] == ["django_outbox.E231"]


def test_webhooks_are_warned_about(found):
    publishers = {"default": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"}}
    assert found(PUBLISHERS=publishers) == ["django_outbox.W232"]
