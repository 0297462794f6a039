"""A large action runs in steps, which can be cancelled, repeated and interrupted."""

from __future__ import annotations

import uuid
from dataclasses import replace

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import transaction
from django.utils import timezone

from django_outbox.admin import actions, bulk, choosing
from django_outbox.models import AuditEntry, OutboxMessage, Status
from django_outbox.operations.bulk import Step, advance
from django_outbox.operations.messages.changes import Action
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.prune import prune
from tests.integration.admin.actions import confirm, everything
from tests.integration.admin.conftest import LIST, hours, make, to_the_end
from tests.support.databases import on_every_database


@pytest.fixture(autouse=True)
def two_messages_per_step(monkeypatch):
    monkeypatch.setattr(actions, "CHUNK", 2)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    monkeypatch.setattr(bulk, "SECONDS_BY_HAND", 0)


@pytest.fixture
def started(browse):
    """A replay of five messages after its first step."""
    for _ in range(5):
        make(Status.PUBLISHED, aggregate_type="customer", aggregate_id="jeannette")
    client = browse("view", "replay", name="starter")
    page = everything(client, "replay", "?state=published&aggregate=customer:jeannette")
    answer = confirm(client, "replay", page, key=page.context["key"])
    assert answer.context["progress"]["percent"] == 40
    return client, answer.redirect_chain[-1][0], page


@on_every_database
@pytest.mark.parametrize("is_shown_again", [False, True])
def test_a_message_that_dies_after_the_count_is_not_discarded(browse, is_shown_again):
    older, *_ = make(Status.PENDING), make(), make(), make()
    client = browse("view", "discard")
    page = everything(client, "discard", "?state=dead")
    OutboxMessage.objects.filter(pk=older.pk).update(status=Status.DEAD)
    if is_shown_again:
        page = confirm(client, "discard", page, reason="")
    assert page.context["preview"].number == 3
    to_the_end(client, confirm(client, "discard", page))
    assert list(OutboxMessage.objects.dead()) == [older]


def test_an_action_with_too_many_ids_to_remember_changes_all_matches(browse, monkeypatch):
    monkeypatch.setattr(choosing, "REMEMBERED", 2)
    make(), make(), make()
    client = browse("view", "discard")
    to_the_end(client, confirm(client, "discard", everything(client, "discard", "?state=dead")))
    assert AuditEntry.objects.get().count == 3


def publish_again():
    return OutboxMessage.objects.pending().update(status="published", published_at=timezone.now())


def step(client, address):
    return client.post(address, {"script": "1"}).json()


@pytest.mark.slow
@on_every_database
def test_a_double_click_and_later_steps_replay_each_message_once(started):
    client, address, page = started
    assert publish_again() == 2
    make(Status.PUBLISHED, aggregate_type="customer", aggregate_id="jeannette")
    answer = confirm(client, "replay", page, key=page.context["key"])
    assert publish_again() == 2
    to_the_end(client, answer)
    assert publish_again() == 1
    assert step(client, address)["is_over"]
    confirm(client, "replay", page, key=page.context["key"])

    assert publish_again() == 0
    entry = AuditEntry.objects.get()
    assert (entry.actor, entry.count, entry.outcome) == ("starter", 5, "done")
    assert "jeannette" not in str(AuditEntry.objects.values().get())
    assert LogEntry.objects.count() == 1


@pytest.mark.slow
@on_every_database
def test_a_process_that_dies_before_its_commit_loses_and_repeats_nothing(started, monkeypatch):
    client, address, _ = started
    publish_again()
    record = Step.record

    def die(*args, **kwargs):
        record(*args, **kwargs)
        raise KeyboardInterrupt  # Like a kill, this does not release the lease.

    with monkeypatch.context() as patch:
        patch.setattr(Step, "record", die)
        with pytest.raises(KeyboardInterrupt):
            step(client, address)
    assert step(client, address)["is_busy"]
    assert (publish_again(), AuditEntry.objects.get().count) == (0, 2)

    AuditEntry.objects.update(busy_until=timezone.now() - hours(1))
    while not step(client, address)["is_over"]:
        pass
    assert (publish_again(), AuditEntry.objects.get().count) == (3, 5)


@pytest.mark.slow
@on_every_database
def test_a_step_that_is_cancelled_while_it_runs_is_undone(started, browse, monkeypatch):
    client, address, _ = started
    other, apply = browse("view", "replay"), Action.apply

    def cancelled_first(*args, **kwargs):
        other.post(address, {"cancel": ""})
        return apply(*args, **kwargs)

    monkeypatch.setattr(Action, "apply", cancelled_first)
    assert step(client, address)["is_over"]
    entry = AuditEntry.objects.get()
    assert (publish_again(), entry.count, entry.outcome) == (2, 2, "cancelled")


def test_a_step_that_another_request_has_taken_over_records_nothing(started):
    entry = AuditEntry.objects.get(outcome="unfinished")
    before, reached = (entry.count, entry.plan), []

    def slow_step(step):
        other = AuditEntry.objects.get(pk=entry.pk)
        assert not advance(other, reached.append, 0)  # The lease is still held.
        AuditEntry.objects.update(busy_until=timezone.now() - hours(1))
        assert advance(other, lambda step: False, 0)
        with transaction.atomic():
            step.record(2, after=10**6)
        reached.append(step)
        return True

    advance(entry, slow_step, 0)
    assert (reached, entry.outcome, (entry.count, entry.plan)) == ([], "unfinished", before)


@pytest.mark.slow
def test_each_step_needs_the_permission_and_the_user_who_started(started, browse):
    client, address, _ = started
    viewer, colleague = browse("view"), browse("view", "replay")
    assert address.partition("?")[0] in viewer.get("/admin/django_outbox/auditentry/").text
    assert viewer.get(address).status_code == 200
    assert viewer.post(address, {"cancel": ""}).status_code == 403
    assert colleague.post(address).status_code == 403
    assert browse().get(address).status_code == 403
    assert client.get(f"{LIST}progress/{uuid.uuid4()}/").status_code == 404
    client.get(address)
    User.objects.get(username="starter").user_permissions.through.objects.filter(
        permission__codename="replay_outboxmessage"
    ).delete()
    assert client.post(address).status_code == 403
    assert publish_again() == 2


@pytest.mark.slow
def test_an_action_of_two_days_ago_is_not_continued(started):
    client, address, _ = started
    AuditEntry.objects.update(updated_at=timezone.now() - hours(48))
    assert "data-outbox-start" not in client.get(address).text
    assert step(client, address)["is_over"]
    assert (publish_again(), AuditEntry.objects.get().outcome) == (2, "cancelled")


@pytest.mark.slow
@on_every_database
def test_pruning_cancels_an_abandoned_action_and_removes_its_filter(started):
    prune()
    AuditEntry.objects.update(updated_at=timezone.now() - hours(25))
    prune(dry_run=True)
    assert "jeannette" in str(AuditEntry.objects.get(outcome="unfinished").plan)
    prune()
    assert "jeannette" not in str(AuditEntry.objects.values().get(outcome="cancelled", count=2))


def test_a_selection_is_stored_whole():
    selection = Selection(
        statuses=frozenset({Status.DEAD}),
        state=MessageState.DEAD,
        topics=("a.*", "b"),
        since=timezone.now(),
        message_ids=(uuid.uuid4(),),
        index_tags=("t",),
        cause="raised",
        moved_until=timezone.now(),
        after=3,
    )
    for each in (selection, replace(selection, state=None), Selection()):
        assert Selection.from_json(each.as_json()) == each
