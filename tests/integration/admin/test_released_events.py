"""The preview of a discard counts the later events that it releases."""

from uuid import uuid4

import pytest
from django.utils import timezone

from django_outbox.databases import outbox_alias
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.models import Status
from django_outbox.operations.selected.releases import Releases
from tests.integration.admin.conftest import hours, make
from tests.integration.admin.previews import confirm, matching, retry_later, ticked
from tests.support.databases import on_every_database, on_mongodb
from tests.support.deliveries import consume
from tests.support.receiving import QUEUE, foreign, receive
from tests.support.stored_calls import run
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

pytestmark = pytest.mark.slow


@pytest.fixture
def client(browse):
    return browse("view", "discard")


@pytest.fixture
def runs(client, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    handled = []
    with deployed(consumer("points"), consumer("warehouse", handler=handled.append)):
        yield handled


def released(page):
    return page.context["preview"].audience.releases.count().number


def of(name, *messages):
    return to(name).filter(message_id__in=[each.message_id for each in messages])


@on_every_database
def test_the_preview_counts_exactly_the_events_that_then_run(client, runs):
    first = publish(1, 2, 3, 4, 5, aggregate=("order", "1"))
    other = publish(6, 7, aggregate=("order", "2"))
    end(of("warehouse", first[0], first[3], other[0]), "dead")
    end(of("points", first[0]), "dead")
    assert released(ticked(client, "discard", "?state=dead", first[3])) == 0
    assert released(ticked(client, "discard", "?state=blocked", first[1])) == 0
    dry_run = run("outbox_discard", "--consumer", "warehouse", "--all", "--dry-run")
    assert dry_run.startswith("This releases 4 later events for warehouse (4).\n")

    page = ticked(client, "discard", "?state=dead", first[0])
    sentence = "This releases 4 later events for points (4), warehouse (2)."
    assert page.text.index(sentence) < page.text.index("1 message will be changed")
    confirm(client, page)
    consume()
    assert [each.payload["n"] for each in runs] == [2, 3]


@on_every_database
def test_events_that_are_discarded_too_are_not_released(client, runs):
    head, second, _third = publish(1, 2, 3, aggregate=("order", "1"))
    retry_later(of("warehouse", head))
    assert released(ticked(client, "discard", "?state=retrying", head)) == 2
    assert released(ticked(client, "discard", "?state=waiting", head, second)) == 1
    page = matching(client, "discard", "?state=waiting")
    assert "This releases no later event." in page.text


@on_every_database
def test_a_dead_letter_that_was_never_stored_releases_events_too(runs):
    refused = foreign(aggregate=1)
    DurableInbox(outbox_alias()).keep_place(Arrival(refused, QUEUE), refused.id)
    receive(foreign(aggregate=1), foreign(aggregate=1), foreign(aggregate=2))
    releases = Releases()
    releases.add_letters([uuid4()], is_all=True)
    assert releases.count().number == 0
    releases = Releases()
    releases.add_letters([refused.id], is_all=True)
    assert releases.count().number == 2


@on_every_database
def test_a_message_in_the_outbox_releases_its_aggregate(client):
    def event(status, order, **columns):
        return make(status, aggregate_type="order", aggregate_id=order, **columns)

    dead, twice, _again = (event(Status.DEAD, order) for order in "122")
    retrying = event(Status.PENDING, "3", attempts=1, available_at=timezone.now() + hours(1))
    waiting = [event(Status.PENDING, order) for order in "11234"]
    assert released(ticked(client, "discard", "", dead)) == 2
    assert released(ticked(client, "discard", "", dead, waiting[0])) == 1
    assert released(ticked(client, "discard", "", twice)) == 0
    assert released(ticked(client, "discard", "", retrying)) == 1
    assert run("outbox_discard", "--all", "--dry-run").startswith("This releases 3 later events")


@on_mongodb
def test_the_dry_run_counts_on_mongodb(database):
    for status in (Status.DEAD, Status.PENDING):
        make(status, aggregate_type="order", aggregate_id="1")
    assert run("outbox_discard", "--all", "--dry-run").startswith("This releases 1 later event.")
