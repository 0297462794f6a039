"""Requeue, discard and replay: asked for first, with a reason, noted down, and never in flight."""

from __future__ import annotations

import re
import shlex
import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.db import connection, connections
from django.utils import timezone

from django_outbox.consumers.registry import consumer, isolated_registry
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.messages.changes import Action, Changed
from tests.integration.admin.actions import REASON, confirm, everything
from tests.integration.admin.conftest import LIST, hidden, hours, in_flight, make, to_the_end
from tests.support.databases import on_every_database

pytestmark = pytest.mark.slow


def ask(client: Any, act: str, *messages: OutboxMessage) -> Any:
    """Choose in the list, press Go."""
    form = {"action": f"{act}_selected", "_selected_action": [m.pk for m in messages]}
    return client.post(LIST, {**form, "index": 0})


def counted(page):
    """The total that the confirmation shows."""
    [total] = re.findall(r'class="outbox-total">(\d+) ', page.content.decode())
    return int(total)


def statuses(*messages: OutboxMessage) -> list[str]:
    for message in messages:
        message.refresh_from_db()
    return [message.status for message in messages]


@on_every_database
def test_dead_messages_are_requeued_and_the_rest_is_left_alone(browse):
    dead, published, flying = make(attempts=10), make(Status.PUBLISHED), in_flight()
    client = browse("view", "requeue")
    page = ask(client, "requeue", dead, published, flying)
    asked = page.content.decode()
    assert counted(page) == 1
    assert re.search(r'class="outbox-warning">1 [^<]*in flight', asked)
    assert re.search(r'class="outbox-warning">1 [^<]*state', asked)
    assert statuses(dead) == [Status.DEAD]
    done = confirm(client, "requeue", page).content.decode()
    assert re.search(r"\b1 [^<.]*requeued\. 1 [^<.]*in flight[^<.]*\. 1 [^<.]*state", done)
    assert statuses(dead, published, flying) == [Status.PENDING, Status.PUBLISHED, Status.PENDING]
    assert (dead.attempts, flying.attempts, flying.lease_token is None) == (0, 1, False)


@on_every_database
def test_a_message_that_waits_for_its_next_try_is_requeued_from_its_page(browse):
    later = timezone.now() + hours(1)
    waits = make(Status.PENDING, attempts=2, available_at=later, last_error="312 NO_ROUTE")
    client = browse("view", "requeue", name="ayse")
    assert f"{LIST}act/requeue/" in client.get(f"{LIST}{waits.pk}/change/").content.decode()
    page = client.post(f"{LIST}act/requeue/", {"_selected_action": [waits.pk]})
    assert "1 message requeued." in confirm(client, "requeue", page).content.decode()
    assert list(OutboxMessage.objects.due()) == [waits]
    assert LogEntry.objects.get().get_change_message() == f"Requeue: {REASON}"


@on_every_database
def test_messages_are_discarded_and_keep_the_reason(browse):
    dead, pending, flying = make(last_error="nack"), make(Status.PENDING), in_flight()
    client = browse("view", "discard")
    confirm(client, "discard", ask(client, "discard", dead, pending, flying))
    assert statuses(dead, pending, flying) == [Status.DISCARDED] * 2 + [Status.PENDING]
    assert dead.last_error == "nack"
    assert dead.discard_reason == REASON


@on_every_database
def test_published_messages_are_replayed_under_the_same_message_id(browse):
    published, dead = make(Status.PUBLISHED), make()
    client = browse("view", "replay")
    message_id = published.message_id
    page = ask(client, "replay", published, dead)
    assert page.context["preview"].number == 1
    confirm(client, "replay", page)
    assert statuses(published, dead) == [Status.PENDING, Status.DEAD]
    assert published.message_id == message_id


def test_a_replay_says_how_many_messages_an_inbox_may_have_forgotten(browse):
    old, recent = make(Status.PUBLISHED), make(Status.PUBLISHED)
    OutboxMessage.objects.filter(pk=old.pk).update(created_at=timezone.now() - timedelta(days=8))
    client = browse("view", "replay")
    with isolated_registry():
        consumer(old.topic, name="ledger")(lambda message: None)
        page = confirm(client, "replay", ask(client, "replay", old, recent))
    assert "1 message replayed. Skipped: 1 message older" in page.text
    assert statuses(old, recent) == [Status.PUBLISHED, Status.PENDING]


def test_replaying_everything_runs_no_celery_task_again_unless_it_is_named(browse):
    event = make(Status.PUBLISHED)
    by_topic, by_hand = (
        make(Status.PUBLISHED, topic=f"celery-task.{name}", kind=Kind.CELERY_TASK.value)
        for name in ("charge", "mail")
    )
    client = browse("view", "replay")
    page = everything(client, "replay", "state=published")
    assert counted(page) == 1
    confirm(client, "replay", page)
    assert statuses(event, by_topic, by_hand) == [Status.PENDING, *[Status.PUBLISHED] * 2]
    confirm(
        client, "replay", everything(client, "replay", f"state=published&topic={by_topic.topic}")
    )
    confirm(client, "replay", ask(client, "replay", by_hand))
    assert statuses(by_topic, by_hand) == [Status.PENDING] * 2


def test_a_replay_of_ticked_events_leaves_out_the_mail_and_calls_between_them(browse):
    event = make(Status.PUBLISHED)
    call = make(Status.PUBLISHED, topic="celery-task.charge", kind=Kind.CELERY_TASK.value)
    mail = make(Status.PUBLISHED, topic="django-mail.default", kind=Kind.MAIL.value)
    client = browse("view", "replay")
    confirm(client, "replay", ask(client, "replay", event, call, mail))
    assert statuses(event, call, mail) == [Status.PENDING, *[Status.PUBLISHED] * 2]


@pytest.mark.parametrize("act", ["requeue", "discard", "replay"])
def test_each_act_needs_its_own_permission(act, browse):
    message = make(Status.PUBLISHED if act == "replay" else Status.DEAD)
    others = {"view", "change", "delete", "requeue", "discard", "replay", "reveal"} - {act}
    client = browse(*others)
    for path in (f"{LIST}?state={message.status}", f"{LIST}{message.pk}/change/"):
        page = client.get(path).content.decode()
        assert f"{act}_selected" not in page
        assert f"act/{act}/" not in page
    form = {"_selected_action": [message.pk], "confirmed": "1", "reason": REASON}
    before = message.status
    assert client.post(f"{LIST}act/{act}/", form).status_code == 403
    assert client.post(f"{LIST}act/{act}/", {"_selected_action": [message.pk]}).status_code == 403
    ask(client, act, message)
    assert statuses(message) == [before]
    assert not LogEntry.objects.exists()


def test_nothing_is_done_by_get_without_a_token_or_without_a_reason(browse):
    dead = make()
    client = browse("view", "requeue")
    form = {"_selected_action": [dead.pk], "confirmed": "1", "reason": REASON}
    assert client.get(f"{LIST}act/requeue/", form).status_code == 302
    page = confirm(client, "requeue", ask(client, "requeue", dead), reason="  ")
    assert "This field is required" in page.content.decode()
    client.handler.enforce_csrf_checks = True
    assert client.post(f"{LIST}act/requeue/", form).status_code == 403
    assert statuses(dead) == [Status.DEAD]


def test_each_chosen_message_has_an_entry_with_the_reason_in_the_admin_log(browse):
    first, second = make(), make()
    client = browse("view", "requeue", name="ayse")
    confirm(client, "requeue", ask(client, "requeue", first, second, in_flight()))
    entries = LogEntry.objects.order_by("object_id")
    assert [(e.user.username, e.object_id) for e in entries] == [
        ("ayse", str(first.pk)),
        ("ayse", str(second.pk)),
    ]
    assert {e.get_change_message() for e in entries} == {f"Requeue: {REASON}"}
    page = client.get(f"{LIST}{first.pk}/change/").content.decode()
    assert f"Requeue: {REASON}" in page
    assert "by ayse" in page


def test_what_cannot_be_noted_down_does_not_happen(browse, monkeypatch):
    dead = make()
    client = browse("view", "requeue")
    page = ask(client, "requeue", dead)

    def refuses(*args: Any, **kwargs: Any) -> None:
        raise RuntimeError

    monkeypatch.setattr(LogEntry.objects, "log_actions", refuses)
    client.raise_request_exception = False
    assert confirm(client, "requeue", page).status_code == 500
    assert statuses(dead) == [Status.DEAD]


@on_every_database
def test_everything_that_matches_is_what_the_filter_shows(browse, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.messages.search.ROWS_PER_QUERY", 2)
    mine = [make(topic="invoice.issued", last_error="nack") for _ in range(5)]
    other = make(topic="order.placed", last_error="nack")
    client = browse("view", "requeue", name="ayse")
    query = "?state=dead&topic=invoice.*&error=nack"
    assert "Requeue everything that matches" in client.get(f"{LIST}{query}").content.decode()
    page = everything(client, "requeue", query)
    asked = page.content.decode()
    assert counted(page) == 5
    assert all(part in asked for part in ("invoice.issued", "invoice.*", "nack", "dead"))
    late = make(topic="invoice.issued", last_error="nack")
    done = confirm(client, "requeue", page)
    assert "5 messages requeued." in done.content.decode()
    assert done.redirect_chain[-1][0].startswith(f"{LIST}?state=dead")
    assert statuses(*mine) == [Status.PENDING] * 5
    # What came after the confirmation was asked for has not been agreed to.
    assert statuses(other, late) == [Status.DEAD] * 2
    [entry] = LogEntry.objects.all()
    assert "invoice.*" in entry.object_repr
    assert (entry.object_id, entry.get_change_message()) == (None, f"Requeue: {REASON}")


def test_the_admin_log_keeps_no_searched_text(browse, caplog):
    caplog.set_level("INFO", "django_outbox")
    make(aggregate_type="customer", aggregate_id="jeannette@example.com", last_error="n" * 250)
    client = browse("view", "requeue")
    query = f"?state=dead&error={'n' * 220}&aggregate=customer:jeannette@example.com"
    done = confirm(client, "requeue", everything(client, "requeue", query))
    assert "1 message requeued." in done.content.decode()
    [entry] = LogEntry.objects.all()
    logged = entry.object_repr + entry.change_message
    assert "aggregate customer:" in logged
    assert "jeannette" not in logged
    assert "nnn" not in logged
    assert entry.pk in [getattr(record, "log_entry", None) for record in caplog.records]
    assert "jeannette" not in caplog.text


@on_every_database
@pytest.mark.parametrize(
    "bound", ["admin.actions.MOST", "operations.messages.search.ROWS_PER_QUERY"]
)
def test_too_many_matches_are_confirmed_only_after_all_were_counted(browse, monkeypatch, bound):
    for _ in range(5):
        make(Status.PUBLISHED, topic="a.b")
    monkeypatch.setattr(f"django_outbox.{bound}", 2)
    monkeypatch.setattr("django_outbox.admin.actions.SECONDS", 0)
    client = browse("view", "replay")
    page = everything(client, "replay", "?state=published&topic=a.*")
    assert "confirmed" not in hidden(page)
    assert "will be changed" not in page.text
    page = client.post(f"{LIST}act/replay/", hidden(page))
    assert "5 messages will be changed." in page.text
    make(Status.PUBLISHED, topic="a.b")
    to_the_end(client, confirm(client, "replay", page))
    assert OutboxMessage.objects.pending().count() == 5


def test_the_page_names_the_command_that_does_all_of_it_at_once(browse, monkeypatch):
    for _ in range(3):
        make(Status.PUBLISHED, topic="a.b", created_at=timezone.now() - hours(30))
    make(Status.PUBLISHED, topic="a.b")
    monkeypatch.setattr("django_outbox.admin.actions.MOST", 2)
    until = f"{timezone.now() - hours(24):%Y-%m-%dT%H:%M}"
    page = everything(browse("view", "replay"), "replay", f"?state=published&until={until}")
    command = shlex.split(page.context["command"])
    assert command[:3] == ["python", "manage.py", "outbox_replay"]
    call_command(*command[2:])
    assert OutboxMessage.objects.pending().count() == 3


def test_django_s_own_select_all_is_asked_about_too(browse):
    dead = [make() for _ in range(3)]
    client = browse("view", "requeue")
    form = {"action": "requeue_selected", "_selected_action": [dead[0].pk], "select_across": "1"}
    page = client.post(f"{LIST}?state=dead", form)
    assert counted(page) == 3
    confirm(client, "requeue", page)
    assert OutboxMessage.objects.pending().count() == 3


@pytest.mark.parametrize(
    "form",
    [
        {},
        {"_selected_action": ["x"]},
        {"_selected_action": [str(2**63)]},
        {"_selected_action": ["-1"]},
        {"_selected_action": [str(n) for n in range(1001)]},
        {"filters": ""},
        {"filters": "?state=unheard-of"},
        {"filters": "?topic=a.*"},
        {"filters": "?state=published"},
        {"filters": "?state=dead", "up_to": "x"},
    ],
)
def test_forms_that_are_none_of_ours_are_refused(form, browse):
    make()
    client = browse("view", "requeue")
    form = {**form, "confirmed": "1", "reason": REASON}
    assert client.post(f"{LIST}act/requeue/", form).status_code == 400
    assert OutboxMessage.objects.dead().count() == 1


def test_there_are_no_other_acts(browse):
    assert browse("view").post(f"{LIST}act/delete/", {}).status_code == 404


def test_from_a_message_s_page_the_way_leads_back_to_it(browse):
    dead = make()
    client = browse("view", "requeue")
    form = {"_selected_action": [dead.pk], "from_page": "1"}
    page = client.post(f"{LIST}act/requeue/", form)
    done = confirm(client, "requeue", page, from_page="1")
    assert done.redirect_chain[-1][0] == f"{LIST}{dead.pk}/change/"


@on_every_database
def test_confirming_twice_changes_nothing_more(browse):
    dead = make()
    client = browse("view", "requeue")
    page = ask(client, "requeue", dead)
    confirm(client, "requeue", page)
    done = confirm(client, "requeue", page).content.decode()
    assert re.search(r"\b0 [^<.]*requeued\. 1 [^<.]*state", done)


def test_chunks_commit_one_by_one_also_with_atomic_requests(browse, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    connections["default"].settings_dict["ATOMIC_REQUESTS"] = True
    in_one: list[bool] = []

    def apply(*args: Any, **options: Any) -> Changed:
        in_one.append(connections["default"].in_atomic_block)
        return Changed()

    monkeypatch.setattr(Action, "apply", apply)
    client = browse("view", "requeue")
    confirm(client, "requeue", ask(client, "requeue", make()))
    assert in_one == [False]


def test_what_no_longer_matches_when_its_turn_comes_is_left_alone(browse, monkeypatch):
    """Somebody else has requeued it since: it is pending now, and nobody has agreed to discard that."""
    dead = [make() for _ in range(2)]
    client = browse("view", "discard")
    page = everything(client, "discard", "?state=dead")
    apply = Action.apply

    def requeued_first(action: Action, messages: Any, **options: Any) -> Changed:
        OutboxMessage.objects.filter(pk=dead[1].pk).update(status=Status.PENDING)
        return apply(action, messages, **options)

    monkeypatch.setattr(Action, "apply", requeued_first)
    confirm(client, "discard", page)
    assert statuses(*dead) == [Status.DISCARDED, Status.PENDING]


def test_a_message_that_is_claimed_during_the_preview_is_counted_once(browse):
    client, row, messages = browse("view", "discard"), make(Status.PENDING), OutboxMessage.objects
    statements = []

    def claim_before_the_second(execute, sql, *arguments):
        if "django_outbox_outboxmessage" in sql:
            statements.append(sql)
            if len(statements) == 2:
                later = timezone.now() + hours(1)
                messages.update(attempts=1, lease_token=uuid.uuid4(), lease_expires_at=later)
        return execute(sql, *arguments)

    with connection.execute_wrapper(claim_before_the_second):
        page = client.post(f"{LIST}act/discard/", {"_selected_action": [row.pk]})
    assert messages.in_flight().count() == 1
    assert page.context["preview"].counts == Changed(1)
