"""The tabs' counts agree with their lists, and rows say where a message is."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.db import connection
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext
from django.urls import resolve
from django.utils import timezone

from django_outbox.admin.lists import query_string
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.operations.messages import counts
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.figures import Count
from tests.integration.admin.conftest import LIST, make, one_in_every_state
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.durable_shop import durable
from tests.support.stopped_workers import TASKS, store_backlog
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running

__all__ = ["durable", "shop"]
pytestmark = pytest.mark.slow


def listing(query=""):
    request = RequestFactory().get(LIST + query)
    request.user = User(is_staff=True, is_superuser=True)  # MongoDB cannot store this model.
    return resolve(LIST).func(request).context_data["cl"]


def assert_counts_agree(query):
    page = listing(query)
    assert len(page.tabs) == 7
    assert sum(each.is_current for each in page.tabs) == 1
    for tab in (*page.tabs, *page.finer_states):
        assert tab.count == Count(listing(tab.url).result_count), tab.url


@on_every_database_and_mongodb
def test_counts_of_the_outbox_agree_with_their_lists(database):
    one_in_every_state()
    make("published", topic="django-task.mail.shop.send", payload={"queue_name": "mail"})
    for query in ("", "?state=scheduled&topic=a.*", "?aggregate=invoice:7"):
        assert_counts_agree(query)
    assert listing().result_list[0].summary.queue == "mail"


@on_every_database
def test_counts_with_deliveries_agree_with_their_lists(durable):
    one_in_every_state()
    for status in ("pending", "blocked", "dead", "done", "discarded"):
        [call] = delivered(status=status, last_error="KeyError")
    delivered(**running()), in_outbox(is_paused=True), in_outbox("shop.held")
    run("outbox_pause", "--task", "shop.held", "--reason", "upgrade")
    event = make("published", aggregate_id="7")
    for name, status in enumerate(("dead", "dead", "pending")):
        to = Destination.objects.create(name=name)
        Delivery.objects.create(destination=to, message_id=event.message_id, status=status)
    for query in ("outbox=1", f"task=shop.mail&error=key&before={call.pk}", "aggregate=7"):
        assert_counts_agree(f"?state=ready&{query}")


def test_a_count_that_has_stopped_early_is_a_lower_bound(durable, monkeypatch):
    delivered(status="dead"), delivered(**running()), make("published")
    delivered(number=9)
    monkeypatch.setattr(counts, "CAP", 3)
    monkeypatch.setattr(counts, "CANDIDATES", 5)

    def shown():
        return {each.state: str(each.count) for each in listing().tabs if each.has_count}

    known = {"all": "12", "waiting": "3+", "dead": "1", "discarded": "0"}
    assert shown() == {**known, "in_flight": "1"}
    monkeypatch.setattr(counts, "BACKLOG", 5)
    assert shown() == known


def test_queries_do_not_grow_with_tasks_or_rows(durable, browse):
    client, first = browse("view"), dict(list(TASKS.items())[:13])  # They fill the same tabs.

    def queries():
        with CaptureQueriesContext(connection) as made:
            for each in ("?state=waiting", f"consumers/task/?name={next(iter(first))}&state=due"):
                assert client.get(LIST + each).status_code == 200
        return len(made)

    store_backlog(first)
    queries()  # The first request fills caches.
    few = queries()
    store_backlog()
    assert queries() <= few


@on_every_database
def test_a_revoked_call_says_so_wherever_it_is(durable, browse):
    calls = in_outbox() + in_outbox(status="dead") + delivered() + delivered(status="dead")
    calls += delivered(status="discarded", last_cause="stopped")
    revoked_at = timezone.now()
    delivered(status="done")
    delivered(status="dead", requeues=1, requeued_at=revoked_at + timedelta(seconds=1))
    OutboxMessage.objects.update(
        payload={"task": "shop.mail", "queue_name": "mail"}, revoked_at=revoked_at
    )
    found = [each.summary for each in listing().result_list]
    assert [each.state for each in found] == ["dead", "handled", *["revoked"] * 5]
    assert {each.queue for each in found} == {"mail"}
    client = browse("view")
    for each in calls:
        assert "revoked" in client.get(f"{LIST}{each.pk}/change/").context["badge"]
    assert "outbox-revoked" in client.get(f"{LIST}consumers/task/?name=shop.mail&state=dead").text


def test_the_age_of_a_call_is_that_of_its_delivery(durable):
    later = timezone.now() + HOUR
    delivered(attempts=1, available_at=later)
    assert listing().result_list[0].summary.at == later


def test_an_empty_tab_takes_no_query_beyond_its_candidates(durable, django_assert_num_queries):
    counter = counts.MessageCounter(OutboxMessage.objects.all())
    with django_assert_num_queries(2):
        assert counter.counts([Selection(outcome=MessageState.DISCARDED)]) == [Count(0)]


@pytest.mark.parametrize("consumers", [1, 2])
def test_a_figure_opens_a_page_with_the_same_number(durable, browse, consumers):
    store_backlog(dict(list(TASKS.items())[:13]))
    in_outbox("shop.held", 3), make("pending")
    run("outbox_pause", "--task", "shop.held", "--reason", "upgrade")
    event, client = make("published"), browse("view")
    for name in range(consumers):
        to = Destination.objects.create(kind="consumer", name=name, patterns=["#"])
        Delivery.objects.create(destination=to, message_id=event.message_id)
    shown = client.get(f"{LIST}dashboard/").context
    [mail] = (each.step for each in shown["queues"] if each.step.name == "mail")
    for figure in (it for it in (*shown["totals"], mail.figures["due"]) if it.number):
        page = client.get(figure.url).context
        tabs = page["cl"].finer_states if "cl" in page else page["tabs"]
        assert [it.count for it in tabs if it.is_current] == [figure.count], figure
    due = LIST + ("?state=ready" if consumers == 1 else "consumers/?state=due")
    assert shown["totals"][0].url == due
    assert [("View the waiting messages", due)] in [each.links for each in shown["problems"]]


def test_a_retry_whose_time_has_come_is_due_everywhere(durable, browse):
    failed = {"attempts": 1, "last_cause": "raised", "last_error": "OSError"}
    delivered(number=3, **failed), delivered(status="dead", **failed), in_outbox()
    client = browse("view")
    for state in ("due", "dead"):
        page = client.get(f"{LIST}consumers/task/?name=shop.mail&state={state}")
        assert [each.state for each in page.context["groups"]] == [state]
    tabs = client.get(f"{LIST}consumers/?q=shop.m").context["tabs"]
    assert {it.state: it.count.number for it in tabs if it.count and it.count.number} == {
        "due": 4,
        "dead": 1,
    }
    row = (
        run("outbox_stats", "-v", "2")
        .partition("durable tasks (database)")[2]
        .splitlines()[1]
        .split()
    )
    assert (row[0], *row[-5:-3]) == ("4", "0", "1")


def test_counts_that_differ_say_what_they_count(durable, browse):
    delivered(status="done")
    client, note = browse("view"), "count as published here"
    assert "<dt>Left the outbox</dt>" in client.get(f"{LIST}dashboard/").text
    assert note not in client.get(LIST).text
    make("published")
    assert note in client.get(LIST).text


@pytest.mark.parametrize("target", ["--task=shop.mail", "--consumer=celery-tasks"])
def test_a_paused_call_is_paused_at_its_receiver(durable, browse, target):
    calls, client = in_outbox() + delivered() + delivered(attempts=1), browse("view")
    run("outbox_pause", target, "--reason", "upgrade")
    for each in calls:
        page = client.get(f"{LIST}{each.pk}/change/").context
        assert "paused" in page["badge"]
        assert [it.receiver.state for it in page["receivers"]] == ["paused"]


def test_the_topic_that_a_row_shows_can_be_searched_for(durable, browse):
    make(topic="invoice.issued")
    client = browse("view")
    for text in ("invoice.issued", '"Invoice.Issued"'):
        assert client.post(f"{LIST}search/", {"text": text}).url == f"{LIST}?topic=invoice.issued"
    for text in ("invoice.paid", "#", "a..b"):
        assert client.post(f"{LIST}search/", {"text": text}).url == f"{LIST}?unmatched=1"


def test_a_link_can_select_several_topics(durable):
    make(topic="a.b"), make(topic="a.c"), make(topic="a.d")
    found = listing(query_string(Selection(topics=("a.b", "a.c")))).result_list
    assert {each.topic for each in found} == {"a.b", "a.c"}


@on_every_database
def test_a_list_needs_at_most_30_queries(durable, browse, settings, django_assert_max_num_queries):
    settings.OUTBOX = {**settings.OUTBOX, "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
    one_in_every_state()
    for status in ("pending", "blocked", "dead", "done", "discarded"):
        delivered(status=status)
    run("outbox_pause", "--task", "shop.mail", "--reason", "upgrade")
    client = browse("view")
    for query in ("", "?state=waiting", "?state=paused&task=shop.mail", "?state=dead"):
        with django_assert_max_num_queries(30):
            assert client.get(LIST + query).status_code == 200
