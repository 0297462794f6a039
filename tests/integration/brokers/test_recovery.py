"""Behind RabbitMQ, a requeue or a replay repeats no effect and undoes no discard."""

import re
from dataclasses import replace
from datetime import timedelta
from io import StringIO
from uuid import uuid1, uuid4

import pytest
from celery import Celery
from django.apps import apps
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db.models import DateTimeField, F
from django.urls import resolve
from django.utils import timezone

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.exceptions import RejectMessage
from django_outbox.messages.amqp import to_amqp
from django_outbox.models import (
    Delivery,
    Destination,
    OutboxMessage,
    StoredDeadLetter,
)
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.prune import prune
from tests.integration.admin.conftest import LIST, browse, hidden, make
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.dead_letters import IN_TABLE, give_up, move, plant, wait_for
from tests.support.deliveries import SETTINGS, book, booked, consume, send
from tests.support.publishing import make_message

__all__ = ["browse", "plant"]

pytestmark = pytest.mark.slow

LONG = timedelta(days=8)
app = Celery(set_as_current=False)
CELERY = {
    "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
    "APP": f"{__name__}:app",
    "QUEUE": "orders",
    "TASKS": {"order.*": "recovery.book"},
}


@app.task(base=ConsumerTask, name="recovery.book", consumer_name="ledger", shared=False)
def book_task(message):
    book(message)


@pytest.fixture(autouse=True)
def own_consumers():
    with isolated_registry():
        yield


@pytest.fixture
def broken(plant, settings):
    """The names of the consumers that fail. "ledger" and "mail" share a queue."""
    settings.OUTBOX, names = {**plant.outbox, "CONSUMERS": IN_TABLE}, {"mail"}
    consumer("order.placed", name="ledger")(book)

    @consumer("order.placed", name="mail")
    def mail(message):
        if "mail" in names:
            raise RejectMessage("no template")
        book(message, "mail")

    return names


def run(name, *arguments):
    output = StringIO()
    call_command(f"outbox_{name}", *map(str, arguments), stdout=output, stderr=StringIO())
    return output.getvalue()


def requeue(*arguments):
    return run("dead_letters", "--requeue", "--all", *arguments)


def work(plant, number=1):
    wait_for(plant, plant.queue, number)
    run("consume", "--queue", plant.queue, "--once")


def fail(plant):
    work(plant)
    move(plant)


def order(age=timedelta(0)):
    return make_message(topic="order.placed", body='{"n": 1}', created_at=timezone.now() - age)


def dead_letter(plant, message):
    give_up(plant, message, **to_amqp(message).headers)


def age(time=LONG):
    for model in apps.get_app_config("django_outbox").get_models():
        names = [it.name for it in model._meta.concrete_fields if isinstance(it, DateTimeField)]
        if names and not model._meta.proxy and model._base_manager.exists():
            model._base_manager.update(**{name: F(name) - time for name in names})


def statuses():
    return list(StoredDeadLetter.objects.order_by("id").values_list("status", flat=True))


# Dead letters.


@on_every_database_and_mongodb
def test_a_dead_letter_keeps_the_inbox_rows_until_its_requeue_is_old(
    plant, broken, outbox_settings
):
    outbox_settings(RETENTION={"published": timedelta(days=1), "audit": timedelta(days=1)})
    plant.publish(order())
    fail(plant)
    age()
    assert prune(dry_run=True).processed == prune().processed == 0
    assert "Would requeue 1 " in requeue("--dry-run")
    requeue()
    age(timedelta(days=6))
    prune()
    broken.clear()
    work(plant)
    assert (booked(), booked("mail")) == ([1], [1])
    age()
    assert prune(dry_run=True).processed == prune().processed == 2
    assert statuses() == []


def test_the_protection_passes_to_the_next_dead_letter_of_the_message(plant, broken):
    dead_letter(plant, message := order())
    move(plant)
    age()
    requeue()
    dead_letter(plant, replace(message, created_at=message.created_at - LONG))
    move(plant)
    assert "Requeued 1 " in requeue()


def test_a_requeue_from_the_broker_keeps_the_inbox_rows(plant, broken, settings):
    settings.OUTBOX = {**plant.outbox, "RETENTION": {"audit": timedelta(days=1)}}
    plant.publish(order())
    work(plant)
    age(timedelta(days=6))
    assert "Requeued 1 " in requeue()
    age(timedelta(days=6))
    assert prune().processed == 0


@on_every_database
@pytest.mark.parametrize("new_id", [uuid4, uuid1])
def test_a_message_is_in_the_tab_dead_until_a_replay_has_handled_it(plant, broken, browse, new_id):
    def tab(state, **filters):
        return list(client.get(LIST, {"state": state, **filters}).context["cl"].result_list)

    client, [event] = browse("view", "requeue"), send(1, message_id=new_id())
    run("relay", "--once")
    fail(plant)
    assert (tab("dead"), tab("dead", error="template"), tab("published")) == ([event], [event], [])
    page = client.get(LIST).context["cl"]
    assert [each.state for each in page.tabs if each.count.number] == ["all", "dead"]
    assert not page.unlisted_letters.number
    assert client.post(f"{LIST}act/requeue/", {"filters": "?state=dead"}).context[
        "failed_elsewhere"
    ]
    broken.clear()
    run("replay", "--all")
    run("relay", "--once")
    work(plant)
    assert (tab("dead"), tab("published")) == ([], [event])
    assert list(StoredDeadLetter.objects.values_list("status", "content")) == [("handled", None)]
    assert client.get(f"{LIST}{event.pk}/change/").status_code == 200


@on_every_database_and_mongodb
def test_the_tab_dead_says_if_it_cannot_show_dead_letters(database, plant, browse, rf):
    dead_letter(plant, order())
    move(plant)
    request = rf.get(LIST, {"state": "dead"})
    request.user = User(is_staff=True, is_superuser=True)  # MongoDB cannot store this model.
    page = resolve(LIST).func(request).render()
    assert ("this tab leaves out" in page.text) == (database.connection.vendor == "mongodb")
    assert ">1 elsewhere<" in page.text


@on_every_database_and_mongodb
def test_previews_name_the_consumers_behind_a_broker_and_a_replay_keeps_their_discard(
    plant, broken
):
    make("pending", topic="order.placed", payload={"n": 1}, headers={})
    assert "Will not run for: ledger (1), mail (1), the consumers behind" in run(
        "discard", "--all", "--status=pending", "--dry-run"
    )
    run("relay", "--once")
    fail(plant)
    assert "Will run for: mail (1).\nAlready handled by: ledger (1)." in requeue("--dry-run")
    run("dead_letters", "--discard", "--all", "--reason", "sent by hand")
    for options in ([], ["--consumer", "mail"], ["--consumer", "ledger", "--force"]):
        assert "Would skip 1 " in run("replay", "--all", *options, "--dry-run")
        assert replayed(plant, "--all", *options) == 0
    named = ("--id", str(OutboxMessage.objects.get().message_id))
    assert replayed(plant, *named) == 0
    assert "Will run for: mail (1)" in run("replay", *named, "--consumer", "mail", "--dry-run")
    assert replayed(plant, *named, "--consumer", "mail") == 1


def test_a_dry_run_counts_a_handled_dead_letter_without_ending_it(plant, broken):
    plant.publish(message := order())
    fail(plant)
    broken.clear()
    plant.publish(message)
    work(plant)
    assert re.search(r"(?s)Would requeue 0 .*Would remove 1 ", requeue("--dry-run"))
    assert statuses() == ["dead"]
    assert "Removed 1 " in requeue()
    assert statuses() == ["handled"]


def test_a_dry_run_says_that_it_has_read_only_the_start_of_a_queue(plant, settings, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.dead_letters.brokers.SHOWN", 1)
    settings.OUTBOX = plant.outbox
    give_up(plant, order(), make_message(topic="order.paid"))
    for topic in ("order.placed", "order.paid"):
        said = run("dead_letters", "--discard", "--dry-run", "--topic", topic)
        assert "has not read 1 message" in said
        assert "No dead letters" not in said


def test_code_that_lacks_the_failed_consumer_does_not_end_its_dead_letter(plant, broken):
    plant.publish(order())
    fail(plant)
    with isolated_registry():
        consumer("order.placed", name="ledger")(book)
        prune()
    assert statuses() == ["dead"]


@on_every_database_and_mongodb
@pytest.mark.parametrize("name", ["recovery.book", "ledger"], ids=["name", "former name"])
def test_only_its_own_task_ends_the_dead_letter_of_a_task(plant, outbox_settings, name):
    outbox_settings(PUBLISHERS={"default": CELERY})
    message = order()
    for task in (name, "other.task"):
        plant.call(message, task, plant.dead_letter_queue)
    plant.wait_for_dead(2)
    move(plant)
    book_task(message)
    age()
    prune()
    assert statuses() == ["handled", "dead"]
    assert "Skipped 1 " in requeue()  # The other task's inbox is not here.


def test_a_requeue_only_removes_a_handled_dead_letter_from_the_broker(plant, settings):
    settings.OUTBOX, message = plant.outbox, order(LONG)
    consumer("order.placed", name="ledger")(book)
    dead_letter(plant, message)
    plant.publish(message)
    work(plant)
    assert "Handled since by all consumers: 1." in run("dead_letters")
    assert re.search(r"(?s)Would requeue 0 .*Would remove 1 ", requeue("--dry-run"))
    assert "Removed 1 " in requeue()
    assert plant.broker.count(plant.queue) == plant.broker.count(plant.dead_letter_queue) == 0


@pytest.fixture(params=["on the broker", "moved late", "from an older release", "inbox in a cache"])
def forgotten(request, plant, outbox_settings):
    """A dead letter whose inbox row may be gone, beside a recent one."""
    consumer("order.placed", name="ledger", mode="seen")(book)
    is_late = request.param in ("on the broker", "moved late")
    dead_letter(plant, message := order(LONG * is_late))
    if not is_late:
        move(plant)
        age()
    dead_letter(plant, order())
    if request.param == "on the broker":
        outbox_settings(CONSUMERS={})
        return message
    move(plant)
    if request.param == "from an older release":
        StoredDeadLetter.objects.update(protects_inbox=None)
    elif request.param == "inbox in a cache":
        outbox_settings(CONSUMERS={**IN_TABLE, "SEEN_IN": "cache"})
    return message


def test_a_requeue_skips_what_an_inbox_may_have_forgotten(plant, forgotten):
    assert re.search(r"(?s)Would requeue 1 .*Would skip 1 ", requeue("--dry-run"))
    assert "Would requeue 2 " in requeue("--dry-run", "--include-forgotten")
    assert re.search(r"(?s)Requeued 1 .*Skipped 1 .*--include-forgotten", requeue())
    assert plant.broker.count(plant.queue) == 1
    requeue("--include-forgotten")
    wait_for(plant, plant.queue, 2)


@pytest.mark.parametrize("forgotten", ["on the broker", "moved late"], indirect=True)
def test_an_id_requeues_an_old_dead_letter(plant, forgotten):
    assert "Requeued 1 " in run("dead_letters", "--requeue", "--id", forgotten.id)


@pytest.mark.parametrize("forgotten", ["on the broker", "moved late"], indirect=True)
def test_the_admin_requeues_an_old_dead_letter_only_if_asked(plant, forgotten, browse):
    client, url = browse("view", "requeue"), f"{LIST}dead-letters/?queue={plant.dead_letter_queue}"
    form = {"action": "requeue", "everything": "1", "shown": client.get(url).context["shown"]}
    for number, ticked in ((1, {}), (2, {"include_forgotten": "1"})):
        page = client.post(url, form)
        assert page.context["preview"].number == 2 - number
        assert 'name="include_forgotten"' in page.text
        done = client.post(url, {**hidden(page), "reason": "fixed", **ticked}, follow=True)
        assert ("Skipped: 1 " in done.text) == (not ticked)
        assert plant.broker.count(plant.queue) == number


# Replays.


def both(plant):
    publishers = {**SETTINGS["PUBLISHERS"], "broker": plant.outbox["PUBLISHERS"]["default"]}
    return {"PUBLISHERS": publishers, "ROUTES": [("#", {"publisher": ["default", "broker"]})]}


def replayed(plant, *arguments):
    """Replay, check that the dry run agrees, and return how many messages have reached the queue."""
    plant.broker.channel.queue_purge(plant.queue)
    counts = re.compile(r"(?m)^(?:Would \w+|Replayed|Skipped) (\d+)")
    announced = counts.findall(run("replay", *arguments, "--dry-run"))
    assert counts.findall(run("replay", *arguments)) == announced
    run("relay", "--once")
    return plant.broker.count(plant.queue)


@pytest.fixture
def old_event(database, plant, settings):
    """An old event for another service, beside a recent one."""
    settings.OUTBOX = plant.outbox
    with database.atomic():
        [event] = send(1)
    run("relay", "--once")
    age()
    with database.atomic():
        send(2)
    run("relay", "--once")
    return event


@on_every_database_and_mongodb
def test_a_replay_skips_what_another_service_may_have_forgotten(plant, old_event, outbox_settings):
    assert "--include-forgotten" in run("replay", "--all", "--dry-run")
    assert replayed(plant, "--all") == replayed(plant, "--all", "--consumer", plant.queue) == 1
    assert replayed(plant, "--id", old_event.message_id) == 1
    assert replayed(plant, "--all", "--new-consumer", plant.queue) == 2
    assert replayed(plant, "--all", "--include-forgotten") == 2
    outbox_settings(RETENTION={"processed": None})
    assert replayed(plant, "--all") == 2


def test_a_message_for_another_service_needs_time_to_arrive(plant, old_event):
    assert "no backlog" not in run("replay", "--all", "--dry-run")
    age(timedelta(days=6))
    assert "no backlog" in run("replay", "--all", "--dry-run")
    assert replayed(plant, "--all") == 1
    age(timedelta(hours=23))
    assert replayed(plant, "--all") == 0
    dead_letter(plant, order(timedelta(days=6, hours=23)))
    assert "Skipped 1 " in requeue()


@on_every_database
def test_a_replay_does_not_count_a_message_that_would_reach_nobody(database, settings):
    settings.OUTBOX = SETTINGS
    consumer("order.placed", name="ledger")(book)
    run("consumers", "--store")
    send(1)
    run("relay", "--once")
    run("discard", "--consumer", "ledger", "--status", "pending", "--all")
    assert re.search(r"(?s)Would replay 0 .*Would skip 1 ", run("replay", "--all", "--dry-run"))
    assert re.search(r"(?s)Replayed 0 .*Skipped 1 ", run("replay", "--all"))
    consumer("order.placed", name="mail")(lambda message: book(message, "mail"))
    assert "Replayed 1 " in run("replay", "--all")
    consume()
    assert (booked(), booked("mail")) == ([], [1])


@pytest.mark.parametrize(
    ("seen_in", "new_id", "number"),
    [({}, uuid4, 1), ({}, uuid1, 0), ({"SEEN_IN": "cache"}, uuid4, 0)],
)
def test_a_replay_trusts_only_a_record_that_outlasts_it(
    database, settings, seen_in, new_id, number
):
    settings.OUTBOX = {**SETTINGS, "CONSUMERS": seen_in}
    consumer("order.placed", name="ledger", mode="seen")(book)
    send(1, message_id=new_id())
    consume()
    age(timedelta(days=6, hours=23))
    assert f"Replayed {number} " in run("replay", "--all")


def test_the_admin_replays_an_old_event_only_if_asked(old_event, browse):
    client, url = browse("view", "replay"), f"{LIST}act/replay/"
    for number, ticked in ((1, {}), (2, {"include_forgotten": "1"})):
        page = client.post(url, {"filters": "?state=published"})
        assert page.context["preview"].number == 2 - number
        assert 'name="include_forgotten"' in page.text
        client.post(url, {**hidden(page), "reason": "lost", **ticked}, follow=True)
        assert OutboxMessage.objects.pending().count() == number


def test_a_skipped_event_still_reaches_its_dead_delivery(plant, broken, settings, browse):
    settings.OUTBOX = both(plant)
    send(1)
    consume()
    age()
    prune()
    broken.clear()
    asked = browse("view", "replay").post(
        f"{LIST}act/replay/", {"_selected_action": OutboxMessage.objects.get().pk}
    )
    for said in (asked.text, run("replay", "--all", "--dry-run"), run("replay", "--all")):
        assert "safely get them: 1." in said
    assert replayed(plant, "--all") == 0
    consume()
    assert (booked(), booked("mail")) == ([1], [1])


@pytest.mark.parametrize("is_moved", [True, False])
def test_discarding_a_forced_replay_keeps_the_first_success(plant, broken, is_moved):
    broken.clear()
    send(1)
    run("relay", "--once")
    work(plant)
    broken.add("mail")
    run("replay", "--all", "--consumer", "mail", "--force")
    fail(plant) if is_moved else work(plant)
    assert "Will not run" not in run("dead_letters", "--discard", "--all", "--dry-run")
    assert "Discarded 1 " in run("dead_letters", "--discard", "--all", "--reason", "mistake")
    broken.clear()
    assert replayed(plant, "--all") == 1
    work(plant)
    assert booked("mail") == [1]


def test_no_command_overlooks_the_table(plant, outbox_settings):
    dead_letter(plant, order())
    move(plant)
    assert "not included: 1 message among the dead letters" in run("requeue", "--topic", "order.*")
    outbox_settings(CONSUMERS={})
    assert "Requeued 1 " in requeue()


def test_the_queue_of_celery_tasks_is_neither_paused_nor_shared(plant, settings):
    settings.OUTBOX = {**SETTINGS, "TOPOLOGY": plant.settings}
    run("pause", "--queue", plant.queue, "--reason", "audit")
    settings.OUTBOX = settings.OUTBOX | {
        "PUBLISHERS": {**SETTINGS["PUBLISHERS"], "tasks": {**CELERY, "QUEUE": plant.queue}},
        "ROUTES": [("#", {"publisher": ["default", "tasks"]})],
    }
    assert "no effect" in run("pause")
    with pytest.raises(CommandError, match="cancel_consumer"):
        run("pause", "--queue", plant.queue, "--reason", "audit")
    for name in ("mail", "report"):
        consumer("order.placed", name=name)(book)
    assert "Paused " in run("pause", "--consumer", "mail", "--reason", "audit")


# A consumer moves from the database to the broker.


@pytest.fixture
def moved(plant, settings):
    """The consumer "ledger" has handled 1, and 2 was discarded for it. It now shares a queue with "report"."""
    settings.OUTBOX = SETTINGS
    consumer("order.placed", name="ledger")(book)
    run("consumers", "--store")
    _, wrong = send(1, 2)
    run("relay", "--once")
    run("discard", "--consumer", "ledger", "--status", "pending", "--id", wrong.message_id)
    consume()
    consumer("order.placed", name="report")(lambda message: None)
    settings.OUTBOX = plant.outbox
    return wrong


@on_every_database
def test_a_discard_outlasts_the_move_until_it_and_its_consumer_are_named(plant, moved):
    assert replayed(plant, "--all") == 1
    assert "1 discarded" in run("consumers", "--remove", "ledger")
    assert replayed(plant, "--id", moved.message_id, "--include-forgotten") == 0
    assert replayed(plant, "--all", "--consumer", "report") == 1
    with isolated_registry():  # It has moved to another service.
        assert replayed(plant, "--all") == 1
    assert replayed(plant, "--all", "--consumer", "ledger") == 1
    assert replayed(plant, "--id", moved.message_id, "--consumer", "ledger") == 1
    work(plant, 1)
    assert booked() == [1, 2]
    assert replayed(plant, "--all") == 2


@pytest.mark.parametrize("waits", [True, False])
def test_the_entry_of_a_moved_consumer_can_be_removed_in_the_end(moved, waits):
    run("consumers", "--remove", "ledger")
    assert (Destination.objects.get().patterns, Delivery.objects.count()) == ([], 1)
    if waits:
        age(timedelta(days=31))
        prune()
    run("consumers", "--remove", "ledger", *["--delete-deliveries"] * (not waits))
    assert not Destination.objects.exists()


@pytest.mark.parametrize("place", ["outbox_consume", "celery", "relay", "another service"])
def test_a_pause_that_the_move_has_disabled_is_reported(plant, settings, browse, place):
    settings.OUTBOX = SETTINGS
    with isolated_registry():
        consumer("order.placed", name="ledger")(book)
        run("consumers", "--store")
        run("pause", "--consumer", "ledger", "--reason", "audit")
    if place != "another service":
        consumer("order.placed", name="ledger")(book)
    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    publisher = {"celery": CELERY, "relay": local}.get(place)
    settings.OUTBOX = {"PUBLISHERS": {"default": publisher}} if publisher else plant.outbox

    is_ignored = place in ("relay", "another service")
    codes = {each.code for each in diagnose(collect_status())} & {"paused", "pause_ignored"}
    assert codes == {"pause_ignored" if is_ignored else "paused"}
    page = browse("view_pause").get("/admin/django_outbox/pause/").text
    for text in (page, run("pause"), run("consumers", "--remove", "ledger")):
        assert ("no effect" in text) == is_ignored
