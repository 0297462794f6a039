"""Each id of a reply leads to it, in the service that has sent it and in the one that has received it."""

from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.admin import search
from django_outbox.messages import event_identity
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages import causation
from tests.integration.admin.conftest import LIST, hidden, make
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import STORING, foreign, receive

__all__ = ["shop"]
pytestmark = [pytest.mark.slow, on_every_database]

REPLY_ID = uuid5(NAMESPACE_URL, "reply")
CAUSE_IDS = [uuid4(), uuid5(NAMESPACE_URL, "cause")]
each_cause = pytest.mark.parametrize("cause_id", CAUSE_IDS, ids=["random", "derived"])
ORDER = {"aggregate": ("order", "4711"), "correlation_id": "import"}


@pytest.fixture
def client(browse, shop, outbox_settings, monkeypatch):
    outbox_settings(SOURCE="/here", CELERY={"APP": PATH, **STORING})
    monkeypatch.setattr(causation, "WINDOW", 2)
    return browse("view")


def searched(client, text):
    return client.post(f"{LIST}search/", {"text": str(text)}, follow=True)


def import_more():
    """Add events that have the same correlation id."""
    for _event in range(6):
        make("published", correlation_id="import")


def assert_found(client, reply, own_ids, cause_ids):
    for each in own_ids:
        assert searched(client, each).context["message"] == reply
    for each in cause_ids:
        page = searched(client, each)
        assert [related for related, _badge in page.context["effects"]] == [reply]
    cause, _badge = searched(client, reply.message_id).context["cause"]
    cause.delete()  # It is pruned first.
    assert list(searched(client, cause_ids[0]).context["cl"].result_list) == [reply]


@each_cause
def test_in_the_service_that_replies(client, cause_id):
    cause = foreign(event_id=cause_id, aggregate=4711, correlation_id="import")
    receive(cause)
    import_more()
    with transaction.atomic():
        reply = enqueue("order.accepted", {}, message_id=REPLY_ID, causation_id=cause_id, **ORDER)
    OutboxMessage.objects.filter(pk=reply.pk).update(
        status="published", published_at=reply.created_at
    )
    at_receiver = event_identity("/here", str(REPLY_ID))
    assert str(at_receiver) in searched(client, REPLY_ID).text
    assert_found(client, reply, [REPLY_ID, at_receiver], [cause_id, cause.id])


@each_cause
def test_in_the_service_that_has_asked(client, cause_id):
    with transaction.atomic():
        enqueue("order.placed", {}, message_id=cause_id, **ORDER)
    import_more()
    ids = {"event_id": REPLY_ID, "causation_id": str(cause_id), "correlation_id": "import"}
    event = foreign(topic="order.accepted", aggregate=4711, **ids)
    receive(event)
    reply = OutboxMessage.objects.get(topic="order.accepted")
    at_receiver = event_identity("/here", str(cause_id))
    assert_found(client, reply, [REPLY_ID, event.id], [cause_id, at_receiver])


def test_a_search_that_runs_out_of_time_says_so(client, monkeypatch):
    import_more()
    monkeypatch.setattr(search, "SECONDS", 0)
    monkeypatch.setattr("django_outbox.operations.messages.received_ids._CHUNK", 2)
    assert "timed out" in searched(client, REPLY_ID).text


@pytest.mark.parametrize("column", ["aggregate_id", "correlation_id", "event_id"])
def test_a_number_that_matches_a_key_still_offers_the_payloads(client, column):
    invoice = make(payload={"invoice": 4711})
    if column == "event_id":
        receive(foreign(event_id="4711"))
    else:
        make(aggregate_type="customer", **{column: "4711"})
    page = searched(client, 4711)
    assert "Look for 4711 in payloads" in page.text
    found = client.post(f"{LIST}search/payloads/", {"term": hidden(page)["term"]})
    assert [each for each, _cells in found.context["found"]] == [invoice]
