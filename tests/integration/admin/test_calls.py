"""Calls to other systems in the admin: who may says what became of them, and it is noted down."""

from __future__ import annotations

import uuid
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry

from django_outbox.idempotency.calls import outcome_in
from django_outbox.models import CallState, ExternalCall, Status
from tests.integration.admin.conftest import LIST, make
from tests.support.databases import on_every_database

CALLS = "/admin/django_outbox/externalcall/"
RESOLVE = f"{CALLS}resolve/"
SECRET = "Zyxwvut-Qrstu"
ANSWER = {"confirmed": "1", "effect": "yes", "reason": "in their list, OPS-7"}


def unknown(**fields: Any) -> ExternalCall:
    given = {"consumer": "payments", "message_id": uuid.uuid4(), "state": CallState.UNKNOWN}
    return ExternalCall.objects.create(**{**given, **fields})


def states() -> list[str]:
    return list(ExternalCall.objects.order_by("pk").values_list("state", flat=True))


@pytest.mark.slow
@on_every_database
def test_the_person_on_call_says_that_a_call_took_effect(browse, caplog):
    caplog.set_level("DEBUG", "django_outbox")
    published = make(Status.PUBLISHED)
    call = unknown(message_id=published.message_id)
    client = browse("view_externalcall", "resolve_externalcall", name="ayse")
    page = client.get(f"{CALLS}{call.pk}/change/").content.decode()
    assert "Record the outcome" in page
    assert f"{LIST}{published.pk}/change/" in page  # from where it is replayed
    form = {"_selected_action": [call.pk]}
    assert "It took effect." in client.post(RESOLVE, form).content.decode()
    answer = {**form, **ANSWER, "outcome": f'{{"name": "{SECRET}"}}'}
    done = client.post(RESOLVE, answer, follow=True).content.decode()
    assert "1 call resolved" in done
    call.refresh_from_db()
    assert (call.state, outcome_in(call)) == (CallState.SUCCEEDED, {"name": SECRET})
    assert SECRET not in str(call.outcome)
    [entry] = LogEntry.objects.all()
    assert (entry.user.username, entry.object_id) == ("ayse", str(call.pk))
    assert entry.get_change_message() == "It took effect: in their list, OPS-7"
    assert str(call.message_id) in caplog.text
    assert not any(SECRET in text for text in (done, caplog.text, entry.change_message))


def test_several_calls_had_no_effect(browse):
    calls = [unknown() for _ in range(3)]
    known = unknown(state=CallState.SUCCEEDED)
    client = browse("view_externalcall", "resolve_externalcall")
    ids = [call.pk for call in [*calls, known]]
    page = client.post(CALLS, {"action": "resolve_selected", "_selected_action": ids, "index": 0})
    assert 'name="outcome"' not in page.content.decode()
    client.post(RESOLVE, {"_selected_action": ids, **ANSWER, "effect": "no"})
    assert states() == [CallState.FAILED] * 3 + [CallState.SUCCEEDED]
    assert LogEntry.objects.count() == 3


def test_of_more_calls_than_a_page_takes_only_the_shown_and_logged_ones_are_resolved(
    browse, monkeypatch
):
    monkeypatch.setattr("django_outbox.idempotency.admin.MOST", 2)
    form = {"_selected_action": [unknown().pk for _ in range(3)]}
    client = browse("view_externalcall", "resolve_externalcall")
    assert "first 2" in client.post(RESOLVE, form).content.decode()
    client.post(RESOLVE, {**form, **ANSWER})
    assert states() == [CallState.SUCCEEDED] * 2 + [CallState.UNKNOWN]
    assert LogEntry.objects.count() == 2
    assert "the first" not in client.post(RESOLVE, form).content.decode()


@pytest.mark.slow
def test_it_takes_a_permission_a_post_an_answer_and_a_reason(browse):
    call = unknown()
    form = {"_selected_action": [call.pk], **ANSWER}
    reader = browse("view_externalcall", "change_externalcall")
    assert "Record the outcome" not in reader.get(f"{CALLS}{call.pk}/change/").content.decode()
    assert reader.post(RESOLVE, form).status_code == 403
    assert browse("resolve_externalcall").post(RESOLVE, form).status_code == 403
    client = browse("view_externalcall", "resolve_externalcall")
    assert client.get(RESOLVE, form)["Location"] == CALLS
    for missing in ("effect", "reason"):
        page = client.post(RESOLVE, {**form, missing: ""})
        assert "This field is required" in page.content.decode()
    assert "Enter a valid JSON" in client.post(RESOLVE, {**form, "outcome": "{"}).content.decode()
    assert states() == [CallState.UNKNOWN]
    assert not LogEntry.objects.exists()


def test_a_subclass_can_refuse_the_permission(browse, monkeypatch):
    monkeypatch.setattr(
        "django_outbox.admin.ExternalCallAdmin.has_resolve_permission", lambda *arguments: False
    )
    client = browse("view_externalcall", "resolve_externalcall")
    assert client.post(RESOLVE, {"_selected_action": [unknown().pk], **ANSWER}).status_code == 403
    assert states() == [CallState.UNKNOWN]
