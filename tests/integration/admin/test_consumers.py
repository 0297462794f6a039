"""The pages of consumers and tasks: from a figure to its messages, and from there to an action."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.admin import bulk, choosing, deliveries, delivery_actions
from django_outbox.admin.base import MessagesAdmin
from django_outbox.consumers.registry import register_declared
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks.running import register_consumer
from django_outbox.models import AuditEntry, Delivery, Destination, OutboxMessage
from django_outbox.operations.pauses import active_pauses
from tests.integration.admin.conftest import LIST, hidden, make, to_the_end
from tests.integration.django_tasks.conftest import BACKEND, LOCAL
from tests.support.databases import on_every_database, on_postgresql
from tests.support.deliveries import SETTINGS, consume
from tests.support.stored_deliveries import consumer, deployed, publish, to
from tests.support.tasks import task

pytestmark = pytest.mark.slow

DASHBOARD, CONSUMERS = f"{LIST}dashboard/", f"{LIST}consumers/"
LEDGER = f"{CONSUMERS}consumer/?name=ledger"
RETRY, DISCARD = f"{LIST}deliveries/requeue/", f"{LIST}deliveries/discard/"
PAUSE, RESUME = f"{LIST}selected/pause/", f"{LIST}selected/resume/"
OPERATOR = ("view", "requeue", "discard", "operate_pause")
ran = []


def book(message):
    number = message.payload["n"]
    if number in (1, 2):
        raise KeyError("a secret")
    if number == 3:
        raise KeyError("another line")


@task
def render(number):
    ran.append("render")
    return 1 / number


@task
def resize():
    ran.append("resize")


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    outbox_settings(**SETTINGS, CONSUMERS={"BACKOFF_BASE": 10**6, "BACKOFF_CAP": 10**6})
    hour = (timedelta(hours=1),)
    with deployed(consumer("ledger", handler=book, retry=hour), consumer("search")):
        yield


@pytest.fixture
def failing():
    """Five messages, of which the ledger fails for two in one line and for one in another."""
    messages = publish(*range(5))
    consume()
    return messages


@pytest.fixture
def tasks(settings):
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": ["default", "eu.mail"]}}
    register_consumer()
    store_consumers()
    ran.clear()


def confirm(client, page, reason="fixed"):
    address = page.request["PATH_INFO"]
    return client.post(address, hidden(page) | {"reason": reason}, follow=True)


def remember(monkeypatch, number):
    for module in (choosing, delivery_actions):
        monkeypatch.setattr(module, "REMEMBERED", number)


def of_ledger(state, **more):
    return {"kind": "consumer", "name": "ledger", "state": state, **more}


def listed(page):
    return {line["delivery"].message_id for line in page.context["lines"]}


def ids(*messages):
    return {each.message_id for each in messages}


def states(name):
    return [each.status for each in to(name)]


@pytest.mark.slow
@on_every_database
def test_every_figure_of_a_consumer_leads_to_as_many_messages(browse, failing):
    with transaction.atomic():
        enqueue("order.placed", {"n": 1}, aggregate=("order", "7"))
        enqueue("order.paid", {"n": 0}, aggregate=("order", "7"))
    consume()
    publish(8, 9)
    to("ledger").filter(message_id=failing[3].message_id).update(status="dead")
    client = browse("view")
    dashboard = client.get(DASHBOARD)
    (step,) = (each for each in dashboard.context["steps"] if each.name == "ledger")
    numbers = {state: each.number for state, each in step.figures.items() if each.number}
    assert numbers == {"due": 2, "blocked": 1, "retrying": 3, "dead": 1}
    for state, figure in step.figures.items():
        assert len(listed(client.get(figure.url))) == figure.number
        assert state not in numbers or f'href="{figure.url}"' in unescape(dashboard.text)
    assert listed(client.get(f"{LEDGER}&state=handled")) == ids(failing[0], failing[4])


@pytest.mark.slow
def test_the_totals_count_the_outbox_and_all_consumers(browse, failing):
    to("ledger").filter(attempts=1, status="pending").update(status="dead")
    client = browse("view")

    def dead():
        return next(it for it in client.get(DASHBOARD).context["totals"] if it.state == "dead")

    assert (dead().number, dead().url) == (3, f"{LEDGER}&state=dead")
    make()
    assert dead().number == 4
    assert client.get(dead().url).context["total"] == 4


@pytest.mark.slow
@on_every_database
def test_failures_are_grouped_by_exception_and_line_and_one_group_is_retried(browse, failing):
    client = browse(*OPERATOR)
    page = client.get(LEDGER)
    larger, smaller = page.context["groups"]
    assert [(it.fault.error, it.count.number) for it in (larger, smaller)] == [
        ("KeyError", 2),
        ("KeyError", 1),
    ]
    assert re.fullmatch(r"admin/test_consumers.py:\d+", larger.fault.location)
    assert "a secret" not in page.text
    assert listed(client.get(larger.url)) == ids(failing[1], failing[2])

    asked = client.post(RETRY, of_ledger("retrying", fault=larger.fault.key, everything="1"))
    assert (asked.context["preview"].number, to("ledger").due().count()) == (2, 0)
    assert "2 messages are due now." in confirm(client, asked, reason="").text
    assert ids(*to("ledger").due()) == ids(failing[1], failing[2])
    entry = AuditEntry.objects.get(action="deliveries.requeue")
    assert (entry.count, entry.outcome, LogEntry.objects.count()) == (2, "done", 1)
    publish(0)
    for state, number in [("due", 2), ("retrying", 1)]:
        groups = client.get(f"{LEDGER}&state={state}").context["groups"]
        assert [(it.state, it.count.number) for it in groups] == [(state, number)]


@pytest.mark.slow
@on_every_database
def test_discarding_everything_asks_first_and_spares_what_failed_later(
    browse, failing, monkeypatch
):
    monkeypatch.setattr(delivery_actions, "CHUNK", 2)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    (later,) = publish(1)
    client = browse(*OPERATOR)
    asked = client.post(DISCARD, of_ledger("retrying", everything="1"))
    consume()
    assert confirm(client, asked, reason="").context["form"].errors
    assert "discarded" not in states("ledger")
    running = confirm(client, asked)
    assert states("ledger").count("discarded") == 2
    done = to_the_end(client, running)
    assert ("3 messages discarded." in done.text, done.context["back"]) == (
        True,
        f"{LEDGER}&state=retrying",
    )
    assert ids(*to("ledger").open()) == ids(later)
    assert set(states("search")) == {"done"}


@on_every_database
@pytest.mark.parametrize(("chunk", "counted"), [(1, 1), (1, 10), (500, 10)])
def test_discarding_all_due_messages_spares_those_that_they_were_blocking(
    browse, monkeypatch, chunk, counted
):
    remember(monkeypatch, counted)
    monkeypatch.setattr(delivery_actions, "CHUNK", chunk)
    for number in (0, 4, 5):
        for order in ("7", "8"):
            publish(number, aggregate=("order", order))
    client = browse(*OPERATOR)
    asked = client.post(DISCARD, of_ledger("due", everything="1"))
    assert asked.context["preview"].number == 2
    confirm(client, asked)
    consume()
    assert states("ledger") == ["discarded"] * 2 + ["done"] * 4


@on_every_database
def test_discarding_all_due_messages_spares_those_that_the_page_did_not_count(browse):
    for number in (4, 5):
        for order in ("7", "8"):
            publish(number, aggregate=("order", order))
    client = browse(*OPERATOR)
    heads = to("ledger").filter(id__in=list(to("ledger").due().values_list("id", flat=True)))
    asked = client.post(DISCARD, of_ledger("due", everything="1"))
    assert asked.context["preview"].number == 2
    store_for().discard(heads)
    assert to("ledger").due().count() == 2

    again = confirm(client, asked, reason="")
    assert again.context["preview"].number == 0
    confirm(client, asked)
    consume()
    assert states("ledger") == ["discarded"] * 2 + ["done"] * 2


def test_discarding_a_long_list_spares_what_has_become_due_since(browse, monkeypatch):
    remember(monkeypatch, 1)
    publish(4, 5, 6)
    last = to("ledger").filter(pk=to("ledger").last().pk)
    last.update(available_at=DatabaseNow() + timedelta(hours=1))
    client = browse(*OPERATOR)
    asked = client.post(DISCARD, of_ledger("due", everything="1"))
    assert store_for().retry_now(last) == 1
    confirm(client, asked)
    assert states("ledger") == ["discarded", "discarded", "pending"]


@pytest.mark.parametrize("counted", ["x", "1,,2", "-1", ",".join(["1"] * 10_001)], ids=len)
def test_a_damaged_list_of_counted_messages_is_refused(browse, counted):
    publish(4)
    form = of_ledger("due", everything="1", counted=counted, confirmed="1", reason="junk")
    assert browse(*OPERATOR).post(DISCARD, form).status_code == 400
    assert states("ledger") == ["pending"]


@pytest.mark.slow
def test_a_selected_message_that_has_moved_on_is_skipped(browse, failing):
    client, rows = browse(*OPERATOR), list(to("ledger").open())
    others = [*rows, to("search").first()]
    asked = client.post(RETRY, of_ledger("retrying", _selected_action=[it.pk for it in others]))
    to("ledger").filter(pk=rows[0].pk).update(status="discarded")
    to("ledger").filter(pk=rows[1].pk).update(status="dead")
    assert "2 messages are due now. 1 is in another state" in confirm(client, asked).text
    assert states("ledger")[1:4] == ["discarded", "pending", "pending"]


@pytest.mark.slow
@on_every_database
def test_a_blocked_message_names_its_blocker_which_is_discarded_for_one_consumer(browse):
    with transaction.atomic():
        first, second = (enqueue("order.paid", {"n": n}, aggregate=("order", "7")) for n in (1, 0))
    consume()
    client = browse(*OPERATOR)
    for address in (f"{LEDGER}&state=blocked", f"{LIST}{second.pk}/change/"):
        (link,) = re.findall(r'Blocked by <a href="(.*?)"', client.get(address).text)
        page = client.get(link, follow=True)
        assert page.context["message"] == first
    hint = client.post(f"{LIST}act/discard/", {"_selected_action": first.pk})
    assert hint.context["preview"].number == 1

    assert "Discard for ledger…" in page.text
    assert "Discard for search…" not in page.text
    form = of_ledger("retrying", _selected_action=to("ledger").first().pk, from_page=first.pk)
    done = confirm(client, client.post(DISCARD, form), "a test order")
    assert done.context["message"] == first
    assert "Discard (ledger): a test order" in done.text
    consume()
    assert (states("ledger"), states("search")) == (["discarded", "done"], ["done", "done"])


@pytest.mark.slow
def test_a_viewer_sees_no_button_and_can_press_none(browse, failing):
    to("ledger").filter(message_id=failing[3].message_id).update(status="dead")
    make()
    viewer, form = browse("view"), of_ledger("retrying", everything="1", confirmed="1", reason="x")
    for address in (DASHBOARD, CONSUMERS, LEDGER, f"{LIST}{failing[1].pk}/change/"):
        content = viewer.get(address).text.partition('id="content"')[2]
        assert not re.findall(r'method="post"[^>]*action|formaction|checkbox|or discard<', content)
    for address in (RETRY, DISCARD, PAUSE, RESUME):
        assert viewer.post(address, form | {"selected": "consumer:ledger"}).status_code == 403
    assert browse("view", "requeue").post(DISCARD, form).status_code == 403
    assert browse("requeue").get(LEDGER).status_code == 403


@pytest.mark.slow
@on_postgresql
def test_odd_input_gets_an_answer(browse, failing):
    client = browse(*OPERATOR)
    for query in ("state=x", "page=-1", "page=x", f"page={10**30}", "state=dead&fault=%00"):
        assert client.get(f"{LEDGER}&{query}").status_code == 200
        assert client.get(f"{CONSUMERS}?{query}&q=%00").status_code == 200
    for address in ("consumer/?name=gone", "task/?name=%00", "task/?name=a.%23", "outbox/", "x/"):
        assert client.get(f"{CONSUMERS}{address}").url == CONSUMERS
    for wrong in (
        {"state": "running"},
        {"name": "\0"},
        {"up_to": "x"},
        {"shown_at": "0001-01-01T00:00+01:00"},
        {"fault": "\0"},
    ):
        form = of_ledger("retrying", everything="1") | wrong
        assert client.post(DISCARD, form).status_code == 400
    assert "Select at least one" in client.post(RETRY, of_ledger("dead"), follow=True).text
    assert client.post(PAUSE, {"selected": "task:#"}).status_code == 400
    refused = confirm(client, client.post(PAUSE, {"selected": "consumer:gone"}))
    assert ("There is no consumer" in refused.text, active_pauses()) == (True, [])


@pytest.mark.slow
def test_messages_that_a_subclass_hides_are_neither_listed_nor_changed(
    browse, failing, monkeypatch
):
    def get_queryset(self, request):
        return MessagesAdmin.get_queryset(self, request).exclude(pk=failing[1].pk)

    own = type(admin.site.get_model_admin(OutboxMessage))
    monkeypatch.setattr(own, "get_queryset", get_queryset, raising=False)
    client = browse(*OPERATOR)
    assert listed(client.get(LEDGER)) == ids(failing[2], failing[3])
    confirm(client, client.post(DISCARD, of_ledger("retrying", everything="1")))
    assert ids(*to("ledger").open()) == ids(failing[1])


@pytest.mark.slow
def test_a_long_list_has_pages(browse, failing, monkeypatch):
    monkeypatch.setattr(deliveries, "PER_PAGE", 2)
    client = browse("view")
    first, second = client.get(LEDGER), client.get(f"{LEDGER}&page=2")
    assert (first.context["next_page"], second.context["next_page"]) == (2, 0)
    assert listed(first) | listed(second) == ids(*failing[1:4])


@pytest.mark.slow
def test_consumers_are_paused_and_resumed_in_bulk(browse):
    client, both = browse(*OPERATOR), {"selected": ["consumer:ledger", "consumer:search"]}
    confirm(client, client.post(PAUSE, both), "maintenance")
    publish(0)
    consume()
    page = client.get(LEDGER)
    assert (page.context["state"], len(listed(page))) == ("paused", 1)
    assert all(each in page.text for each in ("maintenance", "Resume…"))
    confirm(client, client.post(RESUME, both))
    consume()
    assert states("ledger") == states("search") == ["done"]
    actions = AuditEntry.objects.filter(origin="admin").values_list("action", flat=True)
    assert sorted(actions) == ["pause", "pause", "resume", "resume"]


@pytest.mark.slow
@on_every_database
def test_a_task_has_its_own_name_and_failures(browse, tasks):
    with transaction.atomic():
        failed = render.enqueue(0), render.using(queue_name="eu.mail").enqueue(0)
        resize.enqueue()
    consume()
    client = browse("view")
    steps = client.get(DASHBOARD).context["steps"]
    (step,) = (each for each in steps if each.kind == "task" and each.number("retrying"))
    assert (step.name, step.number("retrying")) == (render.module_path, 2)
    page = client.get(step.url)
    assert {str(each) for each in listed(page)} == {each.id for each in failed}
    assert page.context["groups"][0].fault.error == "ZeroDivisionError"
    message = client.get(page.context["lines"][0]["url"], follow=True)
    assert f'href="{step.url}">{render.module_path}<' in message.text
    assert resize.module_path in [each.name for each in client.get(CONSUMERS).context["steps"]]


@pytest.mark.slow
def test_dead_letters_of_one_task_are_a_problem_of_that_task(browse, tasks):
    with transaction.atomic():
        render.enqueue(0)
    consume()
    Delivery.objects.update(status="dead", finished_at=timezone.now())
    page = browse("view").get(f"{CONSUMERS}task/?name={render.module_path}")
    (found,) = (each.diagnosis for each in page.context["problems"])
    assert found.summary == f"'{render.module_path}' has 1 dead letter."
    assert found.subject == "django-tasks"


@pytest.mark.slow
def test_a_task_is_paused_by_its_name_in_every_queue(browse, tasks):
    client, chosen = browse(*OPERATOR), {"selected": f"task:{render.module_path}"}
    with transaction.atomic():
        render.enqueue(1), render.using(queue_name="eu.mail").enqueue(1), resize.enqueue()
    publish()
    page = confirm(client, client.post(PAUSE, chosen))
    assert [each.level_tag for each in page.context["messages"]] == ["success"]
    with transaction.atomic():
        render.enqueue(1)
    consume()
    assert (ran, page.context["is_paused"]) == (["resize"], True)
    confirm(client, client.post(RESUME, chosen))
    consume()
    assert ran == ["resize", "render", "render", "render"]


@pytest.mark.slow
@on_every_database
def test_the_page_of_a_task_lists_its_calls_that_are_still_in_the_outbox(browse, tasks):
    client, later = browse(*OPERATOR), timezone.now() + timedelta(hours=1)
    with transaction.atomic():
        for each in (render, render.using(queue_name="eu.mail"), render.using(run_after=later)):
            each.enqueue(1)
        resize.enqueue()
    page = client.get(f"{CONSUMERS}task/?name={render.module_path}")
    for state, number in [("due", 2), ("postponed", 1)]:
        figure = page.context["subject"].figures[state]
        assert figure.number == len(client.get(figure.url).context["lines"]) == number


@on_every_database
def test_a_misspelt_task_has_no_page(browse, tasks):
    client, page = browse("view"), f"{CONSUMERS}task/?name="
    for name in (f"{render.module_path}x", book.__module__ + ".book", "shop.jobs.elsewhere", "x"):
        assert "There is no such" in client.get(page + name, follow=True).text
    assert client.get(page + render.module_path).status_code == 200
    make(topic="django-task.default.shop.jobs.elsewhere")
    assert client.get(f"{page}shop.jobs.elsewhere").status_code == 200


def test_a_stored_consumer_links_to_dead_letters_only_for_those_who_may_view_them(browse):
    url = LIST.replace("outboxmessage", "destination")
    assert "dead-letters/?queue" not in browse("view_destination").get(url).text
    assert "dead-letters/?queue" in browse("view_destination", "view").get(url).text


@pytest.mark.slow
def test_a_consumer_without_deliveries_has_a_page_with_its_failures(browse, outbox_settings):
    outbox_settings(PUBLISHERS=LOCAL)
    Destination.objects.all().delete()
    (message,) = publish(1)
    page = browse("view").get(LEDGER)
    (group,) = page.context["stored"]
    assert group["fault"].error == "KeyError"
    assert f'href="{LIST}{message.pk}/change/"' in page.text


@pytest.mark.slow
def test_the_database_transport_is_not_told_about_brokers(browse, failing):
    client = browse(*OPERATOR)
    pages = (DASHBOARD, CONSUMERS, LEDGER, LIST, f"{LIST}dead-letters/")
    for address in (*pages, f"{LIST}{failing[1].pk}/change/"):
        assert not re.findall(r"(?i)broker|debezium|topology", client.get(address).text), address


@pytest.mark.full
@pytest.mark.slow
@on_every_database
@pytest.mark.deep_on("mysql")
def test_a_thousand_failing_consumers_take_no_more_queries_and_fit_on_a_page(browse, failing):
    client = browse(*OPERATOR)
    to("search").update(status="dead", finished_at=timezone.now())

    def measured():
        found = {}
        for address in (DASHBOARD, CONSUMERS, LEDGER, f"{LIST}dead-letters/"):
            with CaptureQueriesContext(connection) as queries:
                assert len(client.get(address).content) < 130_000, address
            found[address] = len(queries)
        return found

    measured()  # fills the caches
    before = measured()
    names = [f"consumer-{number:04}" for number in range(1000)]
    for name in names:
        register_declared(consumer(name))
    Destination.objects.bulk_create(Destination(name=name) for name in names)
    dead = {"message_id": failing[0].message_id, "status": "dead", "finished_at": timezone.now()}
    Delivery.objects.bulk_create(
        Delivery(destination=each, **dead)
        for each in Destination.objects.filter(name__gt="c", name__lt="d")
    )
    assert measured() == before
    assert client.get(f"{CONSUMERS}?state=retrying").context["steps"][0].name == "ledger"
    (last,) = client.get(f"{CONSUMERS}?q=0999").context["steps"]
    assert last.number("dead") == 1
