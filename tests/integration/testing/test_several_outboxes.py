"""No assertion or simulation passes only because a message is in another outbox."""

from datetime import timedelta

import pytest
from django.db import connections

from django_outbox import current_outbox, enqueue, using_outbox
from django_outbox.conf import LOCAL_PUBLISHER
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import ProcessedMessage
from django_outbox.testing import Outbox
from tests.support.databases import needs_postgresql
from tests.support.deliveries import SETTINGS, book, booked
from tests.support.tables import empty_tables
from tests.testapp.models import LedgerEntry

OTHER = "sqlite"
LOCAL = {"PUBLISHERS": {"default": {"BACKEND": LOCAL_PUBLISHER}}}
pytestmark = [
    pytest.mark.slow,
    needs_postgresql,
    pytest.mark.django_db(databases=["default", OTHER]),
]
FAULTS = [
    {},
    {"twice": True},
    {"failing_first": True},
    {"out_of_order": True},
    {"late": timedelta(1)},
]


@pytest.fixture(params=[LOCAL, SETTINGS], ids=["local", "deliveries"])
def both(request, settings):
    if connections["default"].vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    settings.OUTBOX = {**request.param, "DATABASES": ["default", OTHER]}
    empty_tables(OTHER)  # Other tests use it as their default database.
    with isolated_registry():
        yield Outbox()


def test_assertions_see_every_outbox_unless_one_is_chosen(both):
    enqueue("order.placed", {}, using=OTHER, delay=60)
    with pytest.raises(AssertionError):
        both.assert_nothing_enqueued()
    with using_outbox("default"):
        both.assert_nothing_enqueued()
        enqueue("order.placed", {})
    with pytest.raises(AssertionError):
        both.assert_enqueued("order.placed", count=1)
    assert both.make_due() == 1
    with using_outbox(OTHER):
        assert len(both.drain()) == 1
    both.clear()
    assert both.messages == []


@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_a_drain_follows_events_from_one_outbox_to_another(both, fault):
    @consumer("order.placed", name="forward")
    def forward(message):
        enqueue("order.paid", {}, using="default")

    consumer("order.paid", name="broken")(lambda message: 1 / 0)
    enqueue("order.placed", {}, using=OTHER)
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        both.drain(**fault)
    assert ProcessedMessage.objects.using(OTHER).get().consumer == "forward"


def test_a_crash_repeats_a_write_beside_the_consumers_transaction(both):
    @consumer("order.placed", name="ledger", database=OTHER)
    def write_to_both(message):
        LedgerEntry.objects.using(current_outbox()).create(account="own")
        book(message)

    enqueue("order.placed", {"n": 1})
    both.drain(failing_first=True)
    assert (LedgerEntry.objects.using(OTHER).count(), booked()) == (1, [1, 1])


@pytest.mark.django_db(databases=["default"])
def test_an_outbox_that_the_test_may_not_use_is_left_out(outbox_settings):
    outbox_settings(DATABASES=["default", OTHER])
    enqueue("for.another.service", {})
    assert len(Outbox().drain()) == len(Outbox().messages) == 1


def test_an_outbox_without_a_test_database_is_left_alone(both, monkeypatch):
    enqueue("order.placed", {}, using=OTHER)
    with monkeypatch.context() as patch:
        patch.setitem(connections["default"].settings_dict, "NAME", "test_shop")
        patch.setitem(connections[OTHER].settings_dict, "NAME", "production")
        assert both.drain() == []
        both.clear()
    assert [each.status for each in both.messages] == ["pending"]
