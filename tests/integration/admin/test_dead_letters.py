"""The page of dead letters, on a real RabbitMQ."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta
from io import StringIO
from uuid import uuid4

import pika
import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.urls import reverse
from django.utils import timezone
from django.utils.html import escape

from django_outbox.models import ExternalCall, StoredDeadLetter
from django_outbox.operations.advice import advice_for
from tests.integration.admin.conftest import LIST, NAME, TOPIC, hidden
from tests.integration.admin.dead_letters import PAGE, give_up, letters, plant
from tests.support.databases import on_every_database
from tests.support.publishing import make_message
from tests.support.threads import wait_until

__all__ = ["letters", "plant"]

pytestmark = pytest.mark.slow


def counted(client):
    return {row.group.name: row.group.number for row in client.get(PAGE).context["rows"]}


def test_a_queue_that_is_too_long_to_list_is_confirmed_with_its_length(
    browse, plant, letters, monkeypatch
):
    monkeypatch.setattr("django_outbox.operations.dead_letters.brokers.SHOWN", 1)
    client, address = browse("view", "discard"), f"{PAGE}?queue={plant.dead_letter_queue}"
    assert "whole_queue" not in client.get(f"{address}&topic=%23").text
    form = hidden(client.get(address)) | {"whole_queue": "on", "action": "discard"}
    assert "2 messages will be changed." in client.post(address, form).text
    assert client.post(f"{address}&topic=%23", form).status_code == 400


@pytest.mark.parametrize("place", ["broker", "table"])
def test_a_letter_links_to_its_event_which_says_who_requeued_it(
    browse, plant, person, outbox_settings, place
):
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": place})
    give_up(plant, make_message(id=person.message_id))
    if place == "table":
        call_command("outbox_dead_letters", "--move", stdout=StringIO())
    client, event = browse("view", "requeue", name="grace"), f"{LIST}{person.pk}/change/"
    listed = client.get(PAGE, {"queue": plant.dead_letter_queue})
    assert f'<a href="{event}">person 1</a>' in listed.text
    asked = client.post(PAGE, hidden(listed) | {"everything": "on", "action": "requeue"})
    client.post(PAGE, hidden(asked) | {"reason": "fixed"})
    assert "by grace" in browse("view").get(event).text


def test_letters_are_counted_listed_and_shown_without_what_is_personal(browse, plant, letters):
    client = browse("view")
    panel = client.get(f"{LIST}dashboard/panel/").content.decode()
    assert f"{plant.dead_letter_queue}&#x27; has 2 dead letters" in panel
    assert f"dead-letters/?queue={plant.dead_letter_queue}" in panel
    (row,) = client.get(PAGE).context["rows"]
    assert (row.group.name, row.group.number) == (plant.dead_letter_queue, 2)
    listed = client.get(row.url).content.decode()
    assert all(letter in listed for letter in letters)
    assert 'name="action"' not in listed
    shown = client.get(PAGE, {"queue": plant.dead_letter_queue, "id": letters[1]}).content.decode()
    assert "&quot;id&quot;: 17" in shown
    assert NAME not in shown
    filtered = client.get(f"{row.url}&topic=invoice.*").content.decode()
    assert letters[0] in filtered
    assert letters[1] not in filtered


def test_one_is_requeued_and_the_rest_discarded_each_with_a_reason_in_the_log(
    browse, plant, letters
):
    client = browse("view", "requeue", "discard")
    one = {"_selected_action": letters[0], "action": "requeue"}
    assert 'name="reason"' not in client.get(PAGE, {"queue": plant.dead_letter_queue}).text
    asked = client.post(PAGE, {**one, "reason": "typed into a page of the last release"})
    assert "1 message will be changed." in asked.text
    told = client.post(PAGE, hidden(asked) | {"reason": "mended"}, follow=True).content.decode()
    assert "1 message requeued." in told
    assert [str(each) for each in plant.broker.ids(plant.queue)] == letters[:1]
    rest = {"everything": "on", "shown": letters[1], "action": "discard", "reason": "OPS-118"}
    assert "1 message will be changed." in client.post(PAGE, rest).text
    assert "1 message discarded." in client.post(PAGE, rest | {"confirmed": "1"}, follow=True).text
    assert plant.broker.count(plant.dead_letter_queue) == 0
    entries = [(e.object_repr, e.change_message) for e in LogEntry.objects.order_by("pk")]
    assert entries == [
        (f"{plant.dead_letter_queue}: {letters[0]}", "Requeue: mended"),
        (f"{plant.dead_letter_queue}: {letters[1]}", "Discard: OPS-118"),
    ]


def test_the_admin_log_keeps_no_searched_text(browse, plant, letters):
    address = f"{PAGE}?queue={plant.dead_letter_queue}&error=ValueErr"
    client = browse("view", "requeue")
    form = {"everything": "on", "shown_at": timezone.now().isoformat(), "action": "requeue"}
    client.post(address, form | {"confirmed": "1", "reason": "fixed"})
    entry = LogEntry.objects.get()
    assert "error containing" in entry.object_repr
    assert "ValueErr" not in entry.object_repr + entry.change_message


def test_a_discard_warns_of_a_letter_that_was_requeued_after_its_preview(browse, plant, letters):
    confirmed = {"confirmed": "1", "reason": "OPS-118"}
    client = browse("view", "requeue", "discard")
    asked = client.post(PAGE, {"_selected_action": letters, "action": "discard"})
    client.post(PAGE, {"_selected_action": letters[0], "action": "requeue"} | confirmed)
    told = client.post(PAGE, hidden(asked) | confirmed, follow=True).text
    assert "1 message discarded." in told
    assert "had left the list, and may have run: 1." in told


def test_each_action_needs_its_permission_and_looking_its_own(browse, plant, letters):
    assert browse("requeue").get(PAGE).status_code == 403
    data = {"_selected_action": letters[0], "action": "discard", "reason": "x"}
    assert browse("view", "requeue").post(PAGE, data).status_code == 403
    assert plant.broker.count(plant.dead_letter_queue) == 2


def test_what_is_personal_in_a_letter_is_revealed_to_who_may_see_it_and_noted(
    browse, plant, person
):
    """It was sealed when it was enqueued, for the id of its message."""
    sealed = make_message(id=person.message_id, topic=TOPIC, body=json.dumps(person.payload))
    give_up(plant, sealed)
    page, reveal = f"{PAGE}?id={sealed.id}", {"action": "reveal"}
    without = browse("view", "requeue", "discard")
    masked = without.get(page).content.decode()
    assert "the key 2026a" in masked
    assert "Reveal personal data" not in masked
    assert without.post(page, reveal).status_code == 403
    assert not LogEntry.objects.exists()
    allowed = browse("view", "reveal")
    assert "Reveal personal data" in allowed.get(page).content.decode()
    assert allowed.post(PAGE, reveal).status_code == 400
    answer = allowed.post(page, reveal)
    assert f'<mark class="outbox-revealed">&quot;{NAME}&quot;</mark>' in answer.content.decode()
    assert "no-store" in answer["Cache-Control"]
    [entry] = LogEntry.objects.all()
    assert entry.object_repr == f"{plant.dead_letter_queue}: {sealed.id}"
    assert entry.get_change_message() == "Personal data revealed"
    assert NAME not in allowed.get(page).content.decode()


def test_a_dead_letter_queue_that_others_declared_is_reached_once_the_settings_name_it(
    browse, plant, outbox_settings
):
    """As that of a Celery app is, whose own queues TOPOLOGY does not have."""
    dead = f"{plant.queue}.celery.failed"
    plant.broker.channel.queue_declare(dead, durable=True)
    headers = {"task": "reports.build", "id": str(uuid4()), "retries": 3}
    plant.send_to_queue(b"[[1], {}, {}]", pika.BasicProperties(headers=headers), dead)
    wait_until(lambda: plant.broker.count(dead), "it is there")
    client = browse("view")
    assert client.get(PAGE, {"queue": dead}).status_code == 404
    outbox_settings(TOPOLOGY={**plant.settings, "DEAD_LETTER_QUEUES": [dead]})
    assert counted(client) == {dead: 1}
    assert "reports.build" in client.get(PAGE, {"queue": dead}).content.decode()
    assert (
        f"{dead}&#x27; has 1 dead letter" in client.get(f"{LIST}dashboard/panel/").content.decode()
    )
    plant.broker.channel.queue_delete(dead)


def test_queues_of_other_services_and_what_is_no_letter_are_refused(browse, plant, letters):
    client = browse("view", "discard")
    assert client.get(PAGE, {"queue": plant.queue}).status_code == 404
    data = {"_selected_action": "x", "action": "discard", "reason": "x"}
    assert client.post(PAGE, data).status_code == 400
    assert client.get(PAGE, {"id": "x", "topic": "a..b"}).status_code == 200


def test_from_a_queue_that_cannot_be_looked_at_the_others_are_reached(
    browse, plant, letters, outbox_settings
):
    outbox_settings(TOPOLOGY={**plant.settings, "DEAD_LETTER_QUEUES": ["nowhere"]})
    page = browse("view").get(PAGE, {"queue": "nowhere"}).content.decode()
    assert "RabbitMQ has no queue &#x27;nowhere&#x27;" in page
    assert counted(browse("view")) == {plant.dead_letter_queue: 2}
    assert browse("view").get(PAGE).context["unknown"] == ["nowhere"]


def test_a_broker_that_does_not_answer_is_said_on_the_page(browse, plant, outbox_settings):
    outbox_settings(TOPOLOGY={**plant.settings, "URL": "amqp://guest:guest@127.0.0.1:1/"})
    assert "connection refused" in browse("view").get(PAGE).content.decode()


def test_without_rabbitmq_the_page_says_so(browse):
    assert browse("view").get(PAGE).status_code == 200


def test_a_request_reads_only_the_start_of_a_queue_and_says_so(browse, plant, letters, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.dead_letters.stores.REACH", 1)
    client = browse("view", "discard")
    found = client.get(PAGE, {"id": letters[1]}).context["found"]
    assert (found.letters, found.is_cut) == ((), True)
    form = {"action": "discard", "_selected_action": letters[1], "reason": "merged", "confirmed": 1}
    page = client.post(PAGE, form, follow=True)
    assert [each.level_tag for each in page.context["messages"]] == ["warning", "warning"]
    assert len(plant.dead_letters(2)) == 2


def test_moved_letters_are_listed_and_shown_without_what_is_personal(
    browse, plant, letters, outbox_settings
):
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": "table"})
    client, queue = browse("view"), plant.dead_letter_queue
    assert counted(client) == {f"{queue}@broker": 2}
    call_command("outbox_dead_letters", "--move", stdout=StringIO())
    assert counted(client) == {queue: 2}
    assert not client.get(PAGE, {"queue": queue, "cause": "raised"}).context["found"].letters
    shown = client.get(PAGE, {"queue": queue, "id": letters[1]}).content.decode()
    assert "&quot;id&quot;: 17" in shown
    assert NAME not in shown


def test_a_long_list_is_summarised_and_a_letter_shows_its_cause(
    browse, plant, outbox_settings, monkeypatch
):
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": "table"})
    monkeypatch.setattr("django_outbox.operations.dead_letters.actions.PAGE", 1)
    rare = make_message(topic="invoice.paid")
    give_up(plant, make_message(), make_message(), rare, **{"x-outbox-cause": "missing_key"})
    call_command("outbox_dead_letters", "--move", stdout=StringIO())
    client = browse("view", "requeue")
    (row,) = client.get(PAGE).context["rows"]
    assert (row.group.fault.error, row.group.number) == ("ValueError", 3)
    first = client.get(row.url)
    assert [each.number for each in first.context["groups"]] == [2]
    assert first.text.index('href="#outbox-act"') < first.text.index('id="outbox-act"')
    second = client.get(f"{row.url}&after={first.context['found'].next_after}")
    assert not second.context["groups"]
    assert 'rel="first"' in second.text
    assert escape(advice_for("missing_key")) in client.get(PAGE, {"id": rare.id}).text


@on_every_database
def test_all_matching_leaves_letters_that_were_moved_after_the_count(
    browse, plant, outbox_settings, monkeypatch
):
    def move(*messages):
        give_up(
            plant,
            *messages,
            **{"x-outbox-dead-at": (datetime.now(UTC) - timedelta(hours=1)).isoformat()},
        )
        call_command("outbox_dead_letters", "--move", stdout=StringIO())

    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": "table"})
    monkeypatch.setattr("django_outbox.operations.dead_letters.actions.PAGE", 1)
    client, failed_again, late = browse("view", "discard"), make_message(), make_message()
    move(failed_again, make_message(), make_message())
    StoredDeadLetter.objects.filter(message_id=failed_again.id).update(status="requeued")
    page = client.get(PAGE, {"queue": plant.dead_letter_queue}).text
    assert "All 2 matching" in page
    move(failed_again, late)
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page))
    asked = client.post(PAGE, form | {"everything": "on", "action": "discard", "reason": "merged"})
    assert "2 messages will be changed." in asked.text
    client.post(PAGE, hidden(asked) | {"reason": "merged"})
    left = StoredDeadLetter.objects.filter(status="dead").values_list("message_id", flat=True)
    assert set(left) == {failed_again.id, late.id}


@pytest.mark.parametrize("place", ["broker", "table"])
def test_resolving_a_call_requeues_its_dead_letter_for_those_who_may(
    browse, plant, letters, outbox_settings, place
):
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": place})
    if place == "table":
        call_command("outbox_dead_letters", "--move", stdout=StringIO())
    resolving = ("view_externalcall", "resolve_externalcall")
    for letter, client in zip(
        letters, (browse(*resolving), browse(*resolving, "requeue")), strict=True
    ):
        call = ExternalCall.objects.create(consumer="pay", message_id=letter, state="unknown")
        answer = {"confirmed": 1, "effect": "no", "reason": "not charged", "requeue": "on"}
        address = reverse("admin:django_outbox_externalcall_resolve")
        client.post(address, {"_selected_action": call.pk, **answer})
    assert plant.broker.count(plant.queue) == 1
    assert plant.broker.channel.basic_get(plant.queue, auto_ack=True)[1].message_id == letters[1]


def test_the_search_finds_a_stored_dead_letter_without_an_outbox_row(
    browse, plant, outbox_settings
):
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={"DEAD_LETTERS_IN": "table"})
    message, client = make_message(), browse("view")
    give_up(plant, message)
    call_command("outbox_dead_letters", "--move", stdout=StringIO())
    for text in (str(message.id), str(message.id)[-8:]):
        page = client.post(f"{LIST}search/", {"text": text}, follow=True)
        assert [each.id for each in page.context["found"].letters] == [message.id]
