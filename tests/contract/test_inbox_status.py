"""What the status and the admin say about the events that the durable inbox has stored."""

import json
import re
from datetime import timedelta
from html import unescape
from io import StringIO
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers.history.figures import TOTAL
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring import stats as stats_module
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.monitoring.status import collect_status
from tests.integration.admin.conftest import LIST, browse
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import QUEUE, STORING, foreign, receive

__all__ = ["browse", "shop"]

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


def declare(shop, name="ledger", **options):
    def handle(message):
        if message.payload == {"rejects": True}:
            raise RejectMessage("not wanted")

    shop.task(name, **options)(handle)
    store_consumers()


def problems():
    found = diagnose(collect_status(with_brokers=False))
    return {(each.code, each.subject): each for each in found if each.code != "no_relay"}


def let_an_hour_pass():
    then = timezone.now() - timedelta(minutes=61)
    Delivery.objects.update(created_at=then, available_at=then)


def search(client, text):
    return client.post(f"{LIST}search/", {"text": str(text)}, follow=True)


def test_events_that_wait_for_code_are_one_problem_each_and_no_backlog(shop, browse):
    declare(shop)
    receive(foreign(topic="refund.issued"), foreign(topic="refund.issued"), foreign(topic="a.b"))
    receive(foreign(aggregate=7), foreign(aggregate=7), consumer="old.name")
    let_an_hour_pass()
    found = problems()
    assert set(found) == {("events_unhandled", QUEUE), ("events_unhandled", "old.name")}
    assert "refund.issued: 2, the oldest for 1 h" in found["events_unhandled", QUEUE].details
    assert found["events_unhandled", "old.name"].summary.startswith("2 received events")
    assert 'consumer_name="old.name"' in found["events_unhandled", "old.name"].advice
    out = StringIO()
    call_command("outbox_stats", "--json", "--max-age", "1m", stdout=out)
    listed = json.loads(out.getvalue())["unhandled_events"]
    assert {(each["name"], each["topic"], each["number"]) for each in listed} == {
        (QUEUE, "refund.issued", 2),
        (QUEUE, "a.b", 1),
        ("old.name", "order.placed", 2),
    }
    assert measure(Delivery.objects.db)[TOTAL].backlog == 0
    client = browse("view")
    shown = client.get(f"{LIST}dashboard/").context["problems"]
    urls = {each.diagnosis.subject: each.links[0][1] for each in shown if each.links}
    assert client.get(urls[QUEUE]).text.count("outbox-state outbox-unhandled") == 3
    assert client.get(urls["old.name"]).context["subject"].number("due") == 1
    for each in found.values():
        command = each.advice.partition("manage.py ")[2].removesuffix(".")
        call_command(*command.replace("TOPIC", "#").split())
    assert problems() == {}


@pytest.mark.parametrize("sample", [1000, 2])
def test_received_events_do_not_count_as_published(shop, monkeypatch, sample):
    monkeypatch.setattr(stats_module, "SAMPLE", sample)
    declare(shop)
    receive(foreign(), foreign(), foreign())
    stats = collect_status(with_brokers=False)
    assert stats.counts["published"] == Count(0)
    assert stats.published_per_minute == 0
    assert stats.latency is None
    with transaction.atomic():
        enqueue("order.placed", {})
    shop.tick()
    stats = collect_status(with_brokers=False)
    assert stats.counts["published"] == Count(1)
    assert stats.published_per_minute == 1


def test_a_task_without_topics_needs_a_worker_for_its_stored_calls(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH})
    declare(shop, "named", topics=())
    receive(foreign(), consumer="named")
    assert "Start one with" in problems()["no_consumer", "named"].advice
    shop.tick()
    assert ("no_consumer", "named") not in problems()


@pytest.mark.parametrize(
    "event_id", [uuid4(), uuid5(NAMESPACE_URL, "7"), "order 7"], ids=["4", "5", "text"]
)
def test_the_admin_finds_a_received_event_and_tells_its_story(shop, browse, event_id):
    declare(shop)
    declare(shop, "audit")
    event = foreign({"rejects": True}, event_id=event_id, aggregate=9)
    receive(event, consumer="ledger")
    receive(foreign(source="/stock", aggregate=9))
    shop.tick()
    client = browse("view")
    for text in (event_id, event.id):
        page = search(client, text)
        assert page.context["message"].event_id == str(event_id)
    [line] = page.context["receivers"]
    assert (line.name, line.receiver.state) == ("ledger", "dead")
    assert line.receiver.failure is not None
    assert [each.title for each in page.context["timeline"]] == ["Received", "Failed: ledger"]
    for listed in (search(client, "/billing"), client.get(page.context["aggregate_link"])):
        assert listed.context["cl"].result_count == 1
        assert "order 9 from /billing" in listed.text
    assert search(client, "order:9").context["cl"].result_count == 2


def test_after_its_deliveries_are_pruned_an_event_is_not_shown_as_published(shop, browse):
    declare(shop)
    receive(foreign(event_id="order 7"))
    shop.tick()
    Delivery.objects.all().delete()
    with transaction.atomic():
        reply = enqueue("order.booked", {}, causation_id="order 7")
    client = browse("view", "view_processedmessage")
    page = search(client, "order 7")
    assert "outbox-received" in page.context["badge"]
    assert [each.receiver.state for each in page.context["receivers"]] == ["handled"]
    assert page.context["caused"].messages == [reply]
    assert search(client, reply.message_id).context["cause"][0].event_id == "order 7"
    assert client.get(f"{LIST}?state=published").context["cl"].result_count == 0
    inbox = client.get("/admin/django_outbox/processedmessage/", {"q": "order 7"})
    assert len(inbox.context["cl"].result_list) == 1


def test_a_search_lists_all_messages_that_share_an_id(shop, browse):
    with transaction.atomic():
        own = enqueue("order.placed", {})
    receive(foreign(topic="order.confirmed", event_id=own.message_id))
    found = search(browse("view"), own.message_id).context["cl"].result_list
    assert set(found) == set(OutboxMessage.objects.all())
    assert len(found) == 2


def test_the_advice_for_an_unhandled_event_can_be_followed_literally(shop, browse, settings):
    declare(shop)
    settings.OUTBOX = {"CELERY": {"APP": PATH, **STORING}}
    receive(foreign(topic="refund.issued"))
    client = browse("view", "discard")
    page = unescape(client.get(f"{LIST}{OutboxMessage.objects.get().pk}/change/").text)
    [address] = re.findall(r'href="([^"]+)">View the waiting events', page)
    assert client.get(address).context["cl"].result_count == 1
    [line] = re.findall(r"the line (.+) and restart", page)
    assert line in problems()["events_unhandled", QUEUE].advice
    changed = {"OUTBOX": dict(settings.OUTBOX)}
    exec(line, changed)
    settings.OUTBOX = changed["OUTBOX"]
    receive(foreign(topic="refund.issued"), foreign(topic="order.placed"))
    topics = Delivery.objects.order_by("id").values_list("topic", flat=True)
    assert list(topics) == ["refund.issued", "order.placed"]
