"""The checks of the database transport and of routes with several publishers."""

import pytest

from django_outbox.checks import deliveries
from django_outbox.conf import LOCAL_PUBLISHER, settings_problems
from django_outbox.consumers.registry import register_declared
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.mongodb import checks as mongodb_checks
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.stats import collect_stats
from tests.support.databases import on_mongodb
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed

TWO = {**PUBLISHERS, "local": {"BACKEND": LOCAL_PUBLISHER}}


def ids(check):
    return [each.id for each in check(databases=["default"])]


def codes():
    return [each.code for each in diagnose(collect_stats())]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"publisher": []}, "['publisher']"),
        ({"publisher": ["default", 1]}, "['publisher']"),
        ({"publisher": ["default", "default"]}, "['publisher']"),
        ({"publisher": ["default", "typo"]}, "'typo'"),
        ({"publisher": ["default", "local"], "published_by": "debezium"}, "'debezium'"),
    ],
)
def test_a_wrong_list_of_publishers_is_refused(outbox_settings, options, named):
    outbox_settings(PUBLISHERS=TWO, ROUTES=[("#", options)])
    [(problem, _)] = settings_problems()
    assert named in problem


@pytest.mark.thorough
@on_mongodb
def test_mongodb_is_refused(database, outbox_settings):
    outbox_settings(PUBLISHERS=TWO, ROUTES=[("#", {"publisher": "local"})])
    assert ids(deliveries.check_stored_consumers) == []
    assert ids(mongodb_checks.check_routes) == []
    outbox_settings(ROUTES=[("#", {})])
    assert ids(mongodb_checks.check_routes) == ["django_outbox.E115"]


def test_stored_consumers_are_compared_with_the_code(database, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("ledger")):
        assert ids(deliveries.check_stored_consumers) == []
        register_declared(consumer("new"))
        assert ids(deliveries.check_stored_consumers) == []
        store_consumers([consumer("new"), consumer("gone"), consumer("ledger", "invoice.*")])
        assert ids(deliveries.check_stored_consumers) == ["django_outbox.W116"] * 2
