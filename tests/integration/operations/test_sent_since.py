"""The period of a replay covers what was enqueued or sent in it."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.admin.lists import query_string
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import Delivery, Destination, DestinationKind, OutboxMessage, Status
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from tests.integration.admin.conftest import LIST, browse, hidden, to_the_end
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.origins import origin
from tests.support.stored import stored
from tests.support.stored_calls import run

__all__ = ["browse", "origin", "shop"]

pytestmark = pytest.mark.usefixtures("database")


def published(enqueued, sent, **columns):
    """Store an event that was enqueued and published this many hours ago."""
    created_at, published_at = (timezone.now() - timedelta(hours=each) for each in (enqueued, sent))
    return stored(Status.PUBLISHED, created_at=created_at, published_at=published_at, **columns)


def replay(since, *arguments):
    return run("outbox_replay", "--since", since, "--dry-run", *arguments)


@on_every_database_and_mongodb
def test_a_delayed_event_is_included():
    published(9, 9)
    published(6, 1)
    published(1, 1)
    assert "Would replay 2 " in replay("2h")
    assert "Replayed 2 " in run("outbox_replay", "--since", "2h")


def test_the_end_applies_to_both_times():
    published(9, 4)
    published(9, 1)
    published(4, 1)
    assert "Would replay 2 " in replay("5h", "--until", "3h")


def test_other_commands_still_compare_the_time_of_enqueuing():
    stored(Status.DEAD, created_at=timezone.now() - timedelta(hours=6), replayed_at=timezone.now())
    assert "Nothing to discard" in run("outbox_discard", "--since", "2h")


@pytest.mark.slow
def test_the_admin_replays_a_delayed_event_too(browse):
    published(9, 9)
    published(6, 1)
    client = browse("view", "replay")
    since = timezone.now() - timedelta(hours=2)
    filters = query_string(Selection(state=MessageState.PUBLISHED, since=since))
    page = client.post(f"{LIST}act/replay/", {"filters": filters})
    assert page.context["preview"].number == 1
    form = hidden(page) | {"reason": "a purge"}
    to_the_end(client, client.post(f"{LIST}act/replay/", form, follow=True))
    assert OutboxMessage.objects.pending().count() == 1


@pytest.mark.slow
@on_every_database
def test_a_forced_replay_includes_a_requeued_event_but_not_one_that_was_only_replayed(shop, origin):
    handled = []
    shop.task("state")(lambda message: handled.append(message.payload["n"]))
    store_consumers()
    requeued, replayed, _other = (origin.send("order.placed", {"n": n}) for n in (1, 2, 3))
    Delivery.objects.filter(message_id=requeued).update(status="dead", finished_at=timezone.now())
    shop.tick()
    long_ago = timezone.now() - timedelta(hours=6)
    OutboxMessage.objects.update(created_at=long_ago, published_at=long_ago)
    run("outbox_requeue", "--consumer", "state", "--all")
    run("outbox_replay", "--id", str(replayed))
    shop.tick()
    handled.clear()
    run("outbox_replay", "--consumer", "state", "--since", "2h", "--force")
    shop.tick()
    assert handled == [1]


@on_every_database
@pytest.mark.parametrize(
    ("kind", "is_sent"), [(DestinationKind.PUBLISHER, True), (DestinationKind.CONSUMER, False)]
)
def test_an_event_that_has_waited_for_one_of_its_publishers_counts_too(kind, is_sent):
    row = published(6, 6)
    Delivery.objects.create(
        destination=Destination.objects.create(kind=kind, name="invoices", patterns=[]),
        message_id=row.message_id,
        topic=row.topic,
        size=1,
        status="done",
        finished_at=timezone.now(),
    )
    assert ("Would replay 1 " in replay("2h")) is is_sent
