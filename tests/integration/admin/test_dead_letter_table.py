"""The table of all dead letters, and the one way to requeue or discard dead deliveries."""

import re
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.admin import bulk, choosing, delivery_actions
from django_outbox.consumers.registry import register_declared
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks.running import register_consumer
from django_outbox.exceptions import RejectMessage
from django_outbox.models import AuditEntry, Delivery, Destination
from tests.integration.admin.conftest import LIST, hidden, make, to_the_end
from tests.integration.admin.dead_letters import PAGE
from tests.integration.django_tasks.conftest import BACKEND
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume
from tests.support.status import deliver
from tests.support.stored_deliveries import consumer, deployed, end, publish, to
from tests.support.tasks import task

pytestmark = pytest.mark.slow

OPERATOR = ("view", "requeue", "discard")


def send(message):
    number = message.payload["n"]
    if number in (1, 2, 3):
        raise KeyError("template")
    if number == 4:
        raise KeyError("address")
    if number == 5:
        raise RejectMessage("no such account")


@task
def render():
    pass


@task
def resize():
    pass


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with deployed(consumer("mail", handler=send, max_attempts=1), consumer("ledger")):
        yield


@pytest.fixture
def orders():
    """Five orders. Three mails have failed in one line, and one in another.

    The orders' ids have a letter, so that no timestamp or row id contains one by chance.
    """
    with transaction.atomic():
        rows = [enqueue("order.placed", {"n": n}, aggregate=("order", f"K1{n}")) for n in range(5)]
    consume()
    return rows


def rows(client, **query):
    return client.get(PAGE, query).context["rows"]


def table(client, **query):
    return [(each.group.name, each.group.number) for each in rows(client, **query)]


def carry_out(client, row, name, reason="fixed"):
    (address,) = (url for action, url in row.actions if action.name == name)
    asked = client.get(address)
    done = client.post(address, hidden(asked) | {"reason": reason}, follow=True)
    return asked, to_the_end(client, done)


def run(*arguments):
    out = StringIO()
    call_command(*arguments, stdout=out, stderr=StringIO())
    return out.getvalue()


@pytest.mark.slow
@on_every_database
def test_one_cause_is_requeued_and_another_discarded_with_exact_counts(browse, orders, monkeypatch):
    monkeypatch.setattr(delivery_actions, "CHUNK", 2)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    for module in (choosing, delivery_actions):
        monkeypatch.setattr(module, "REMEMBERED", 2)
    client = browse(*OPERATOR, name="grace")
    larger, smaller = rows(client)
    assert [(it.group.fault.error, it.group.number) for it in (larger, smaller)] == [
        ("KeyError", 3),
        ("KeyError", 1),
    ]
    assert "order K14" in client.get(smaller.url).text

    asked, done = carry_out(client, larger, "requeue")
    assert "3 messages will be changed." in asked.text
    assert ("3 messages requeued." in done.text, done.context["back"]) == (True, PAGE)
    asked, done = carry_out(client, smaller, "discard", "sent by hand")
    assert "1 message will be changed." in asked.text
    assert [each.status for each in to("mail")] == ["done", *["pending"] * 3, "discarded"]
    told = [browse("view").get(f"{LIST}{each.pk}/change/").text for each in orders[:2]]
    assert "grace" not in told[0]
    assert all(each in told[1] for each in ("Requeue (mail): fixed", "by grace, as one of 3"))


@pytest.mark.slow
@on_every_database
def test_a_requeue_says_if_later_events_have_passed(browse, orders):
    client, warning = browse(*OPERATOR), "have already passed 1 "
    requeue = rows(client)[0].actions[0][1]
    commands = (["outbox_dead_letters", "--requeue"], ["outbox_requeue", "--consumer", "mail"])

    def told():
        return [client.get(requeue).text, *(run(*it, "--all", "--dry-run") for it in commands)]

    assert not any("already passed" in each for each in told())
    publish(0, topic="order.cancelled", aggregate=("order", "K11"))
    consume()
    assert all(warning in each for each in told())
    assert warning in run(*commands[0], "--all")


@on_every_database
def test_a_requeue_in_the_outbox_says_if_later_events_have_passed(browse):
    dead = [make(aggregate_type="order", aggregate_id=each) for each in ("1", "2", "")]
    for each in ("1", ""):
        make("published", aggregate_type="order", aggregate_id=each)
    for form in ({"filters": "?state=dead"}, {"_selected_action": [each.pk for each in dead]}):
        assert "already passed 1 " in browse(*OPERATOR).post(f"{LIST}act/requeue/", form).text
    assert "already passed 1 " in run("outbox_requeue", "--all", "--dry-run")


def test_a_restore_after_a_later_event_needs_a_ticked_box(browse):
    def page():
        form = {"_selected_action": [first.pk]}
        return browse(*OPERATOR).post(f"{LIST}act/restore/", form).text

    first = make(aggregate_type="order", aggregate_id="1")
    run("outbox_discard", "--all", "--reason", "wrong")
    assert 'name="out_of_order"' not in page()
    make("published", aggregate_type="order", aggregate_id="1")
    assert 'name="out_of_order" value="1" required' in page()


def test_a_link_changes_nothing_and_needs_the_permission(browse, orders):
    client = browse(*OPERATOR)
    address = rows(client)[0].actions[1][1] + "&confirmed=1&reason=x"
    assert (client.get(address).status_code, to("mail").dead().count()) == (200, 4)
    assert browse("view").get(address).status_code == 403
    assert rows(browse("view"))[0].actions == []


def test_a_consumer_with_many_errors_does_not_bury_tasks_or_the_outbox(browse, settings):
    settings.TASKS = {"default": {"BACKEND": BACKEND}}
    register_consumer()
    store_consumers()
    with transaction.atomic():
        render.enqueue(), render.enqueue(), resize.enqueue()
    publish(*range(100, 110))
    end(to("django-tasks"), "dead", error="ValueError, attempt 1 of 1")
    for number, each in enumerate(to("mail")):
        end(to("mail").filter(pk=each.pk), "dead", error=f"no account {number}")
    make()
    client = browse(*OPERATOR)
    assert table(client) == [
        *[("mail", 7), (render.module_path, 2), ("Outbox", 1)],
        *[("mail", 1)] * 3,
        (resize.module_path, 1),
    ]
    assert (rows(client)[0].group.other_errors, client.get(PAGE).context["total"]) == (7, 14)
    carry_out(client, rows(client)[1], "discard")
    assert to("django-tasks").dead().count() == 1


@pytest.mark.slow
@on_every_database
def test_filters_also_limit_the_list_and_the_action(browse, orders):
    publish(1, topic="order.paid")
    consume()
    client = browse(*OPERATOR)
    assert table(client, aggregate="K12") == table(client, topic="*.paid") == [("mail", 1)]
    assert table(client, name="ledger") == table(client, error="ValueError") == []
    released = client.get(PAGE, {"queue": "consumer:mail", "topic": "*.paid"}, follow=True)
    assert [each["delivery"].topic for each in released.context["lines"]] == ["order.paid"]
    assert set(hidden(released)["topic"]) == {"*.paid"}
    carry_out(client, rows(client, aggregate="order:K12")[0], "discard")
    assert to("mail").discarded().get().message_id == orders[2].message_id
    entry = AuditEntry.objects.get(action="deliveries.discard")
    assert "K12" not in f"{entry.selection} {entry.plan}"


@on_every_database
def test_the_list_of_messages_shows_which_have_failed_in_a_consumer(browse, orders):
    def states():
        page = browse("view").get(LIST).text
        return re.findall(r'field-state"><span class="[^"]*">(\w+)', page)[::-1]

    assert states() == ["handled", *["dead"] * 4]
    to("mail").filter(message_id=orders[1].message_id).update(status="pending")
    to("mail").filter(message_id=orders[2].message_id).update(status="done")
    assert states() == ["handled", "due", "handled", "dead", "dead"]


def test_an_event_offers_the_requeue_before_the_replay(browse, orders):
    page = browse(*OPERATOR, "replay").get(f"{LIST}{orders[1].pk}/change/").text
    assert page.index("Requeue for mail…") < page.index("Replay…")


@pytest.mark.parametrize("zone", ["UTC", "Asia/Tokyo", "America/Lima"])
@pytest.mark.parametrize("time", ["0001-01-01", "0002-01-01", "9999-12-31T23:59"])
def test_times_at_the_ends_of_the_calendar_get_an_answer(browse, settings, zone, time):
    settings.TIME_ZONE, client = zone, browse("view")
    for page in (LIST, PAGE):
        assert client.get(page, {"since": time, "until": time}).status_code == 200


@pytest.mark.parametrize("time", ["0001-01-01", "9999-12-31", "999999d"])
@pytest.mark.parametrize("command", ["outbox_dead_letters", "outbox_requeue"])
def test_commands_refuse_times_at_the_ends_of_the_calendar(command, time):
    with pytest.raises(CommandError, match="--since"):
        run(command, "--since", time)


@pytest.mark.slow
@on_every_database
def test_the_commands_do_the_same(browse, orders):
    groups = re.findall(
        r"(\d)  consumer mail  KeyError \((.*?)\)  since", run("outbox_dead_letters")
    )
    assert [number for number, _ in groups] == ["3", "1"]
    found = run("outbox_dead_letters", "--aggregate", "order:K14")
    assert re.findall(r"order:K\d+", found) == ["order:K14"]
    assert "Requeued 3" in run("outbox_dead_letters", "--requeue", "--location", groups[0][1])
    consume()
    author = AuditEntry.objects.get(action="dead_letters.requeue").actor
    assert f"by {author}" in run("outbox_dead_letters", "--id", str(orders[1].message_id))
    assert f"by {author}" in browse("view").get(f"{LIST}{orders[1].pk}/change/").text


@on_every_database
@pytest.mark.parametrize(
    "error", ["RejectMessage", "django_outbox.exceptions.RejectMessage", "such account"]
)
def test_the_error_that_the_table_shows_selects_its_group(browse, orders, error):
    with transaction.atomic():
        enqueue("order.placed", {"n": 5})
    consume()
    assert "django_outbox.exceptions.RejectMessage" in run("outbox_dead_letters")
    client = browse(*OPERATOR)
    assert table(client, error=error) == [("mail", 1)]
    assert table(client, error="exceptions") == table(client, error=".py") == []

    done = run("outbox_dead_letters", "--discard", "--error", error, "--reason", "closed")
    assert "Discarded 1 message" in done
    assert [each.status for each in to("mail")] == ["done", *["dead"] * 4, "discarded"]


def test_the_command_says_why_it_finds_no_dead_letter(orders):
    assert "write --aggregate TYPE:K14" in run("outbox_dead_letters", "--aggregate", "K14")

    which = ("--id", str(orders[4].message_id))
    run("outbox_dead_letters", "--discard", *which, "--reason", "sent by hand")
    told = run("outbox_dead_letters", *which)
    assert f"by {AuditEntry.objects.get().actor} for mail: sent by hand" in told


def test_a_dead_message_of_the_outbox_says_who_requeued_it(browse):
    dead = make()
    run("outbox_requeue", "--all", "--reason", "the binding exists")
    assert "Requeue: the binding exists" in browse("view").get(f"{LIST}{dead.pk}/change/").text


@pytest.mark.full
@pytest.mark.slow
def test_200_consumers_and_20000_dead_letters_take_the_queries_of_a_small_project(browse, orders):
    client = browse(*OPERATOR)

    first = rows(client)[0]

    def queries():
        found = []
        for address in (PAGE, first.url, first.actions[0][1], LIST):
            with CaptureQueriesContext(connection) as captured:
                assert client.get(address).status_code == 200
            found.append(len(captured))
        return found

    queries()  # fills the caches
    small = queries()
    Destination.objects.bulk_create(Destination(name=f"task-{each}") for each in range(200))
    dead = {"status": "dead", "finished_at": timezone.now(), "last_error": "OSError"}
    for each in range(200):
        register_declared(consumer(f"task-{each}"))
        deliver(f"task-{each}", 50 if each else 10_050, **dead)
    assert Delivery.objects.dead().count() == 20_004
    assert queries() == small
    assert table(client)[:2] == [("task-0", 10_050), ("task-1", 50)]
    assert "10,050 messages will be changed." in client.get(rows(client)[0].actions[0][1]).text
