"""The admin pages for endpoints and attempts."""

import re

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.urls import reverse

from django_outbox import webhooks
from django_outbox.models import AuditEntry, Destination
from django_outbox.webhooks.models import Attempt, Endpoint
from django_outbox.webhooks.outgoing.retirement import retire_endpoints_of_tenant
from tests.support.tenants import HOOK, tenant
from tests.support.webhooks import place, send

pytestmark = pytest.mark.slow

FORM = {"owner": "a", "topics": "order.*\r\n\r\nperson.added", "max_concurrency": "5"}


def staff(*permissions):
    user = User.objects.create(
        username=str(permissions), is_staff=True, is_superuser=not permissions
    )
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client()
    client.force_login(user)
    return client


def page(name, *args):
    return reverse(f"admin:django_outbox_webhooks_{name}", args=args)


def operate(client, made, name, **data):
    return client.post(page("endpoint_operate", made.pk, name), data)


@pytest.mark.slow
def test_an_endpoint_is_added_changed_and_deleted(database, receiver, monkeypatch):
    client, form = staff(), {**FORM, "url": receiver.url("/?token=private")}
    assert client.get(page("endpoint_add")).status_code == 200
    assert client.post(page("endpoint_add"), form).status_code == 302
    made = Endpoint.objects.get()
    assert (made.topics, made.max_concurrency) == (["order.*", "person.added"], 5)
    place()
    assert send() == 1

    Endpoint.objects.update(failures=3)
    client.post(
        page("endpoint_change", made.pk), {**form, "owner": "b", "personal_fields": "/email"}
    )
    made.refresh_from_db()
    assert (made.owner, made.personal_fields, made.failures) == ("a", ["/email"], 3)
    assert made.secret not in client.get(page("endpoint_change", made.pk)).text

    # A subclass may implement this method with delete_model(), which therefore must not call it.
    monkeypatch.setattr("django_outbox.webhooks.outgoing.admin.EndpointAdmin.delete_queryset", None)
    client.post(page("endpoint_delete", made.pk), {"post": "yes"})
    assert [each.objects.count() for each in (Endpoint, Destination, Attempt)] == [0, 0, 0]
    assert "private" not in str(list(LogEntry.objects.values()))


def test_reading_a_response_needs_a_permission_and_is_audited(endpoint):
    endpoint()
    place()
    assert send() == 1
    Attempt.objects.update(response="Lovelace is unknown")
    address = page("attempt_change", Attempt.objects.get().pk)
    entries = AuditEntry.objects.filter(action="webhooks.response")
    assert "Lovelace" not in staff("view_attempt").get(address).text
    assert not entries.exists()
    assert "Lovelace" in staff("view_attempt", "reveal_endpoint").get(address).text
    assert entries.count() == 1


def test_a_page_that_was_open_does_not_undo_the_changes_of_others(endpoint, receiver):
    made = endpoint(topics=["order.*", "person.added"], personal_fields=["/email"], ordered=True)
    client = staff()
    address = page("endpoint_change", made.pk)
    html = client.get(address).text
    hidden = re.findall(r'name="initial-(\w+)"(?: value="([^"]*)")?', html)
    shown = {prefix + name: value for name, value in hidden for prefix in ("", "initial-")}
    changes = {
        "url": receiver.url("/new"),
        "topics": ["#"],
        "personal_fields": [],
        "ordered": False,
    }
    webhooks.update_endpoint(made, **changes)
    assert client.post(address, {**shown, "description": "new"}).status_code == 302
    made.refresh_from_db()
    assert made.description == "new"
    assert {name: getattr(made, name) for name in changes} == changes


def test_the_model_of_the_owner_is_chosen_once(database, receiver, model_owners):
    client, form = staff(), {**FORM, "url": receiver.url(), "owner_model": "auth.user"}
    for name, value in (("owner", "a"), ("owner", ""), ("owner_model", "auth.permission")):
        answer = client.post(page("endpoint_add"), {**form, "owner": "7", name: value})
        assert list(answer.context["adminform"].form.errors) == [name]
    client.post(page("endpoint_add"), {**form, "owner": "07"})
    made = webhooks.endpoints_of(User(pk=7)).get()
    changed = client.post(page("endpoint_change", made.pk), {**form, "owner_model": "auth.group"})
    assert (changed.status_code, Endpoint.objects.get().owner_model) == (302, "auth.user")
    assert "auth.user" in client.get(page("endpoint_changelist")).text


def test_a_deleted_owner_is_refused(database, receiver, model_owners):
    client, form = staff(), {**FORM, "url": receiver.url(), "owner_model": "auth.user"}
    User.objects.create(pk=7000, username="deleted").delete()
    answer = client.post(page("endpoint_add"), {**form, "owner": "7000"})
    assert answer.context["adminform"].form.has_error("owner", "deleted_owner")


def test_the_form_names_every_invalid_field(database):
    wrong = {"owner": "", "url": "ftp://127.0.0.1/", "topics": "<b>", "max_concurrency": "0"}
    answer = staff().post(page("endpoint_add"), {**wrong, "personal_fields": "email"})
    assert set(answer.context["adminform"].form.errors) == {*wrong, "personal_fields"}
    assert "<b>" not in answer.text


def test_permissions_guard_urls_secrets_grants_and_operations(endpoint, receiver):
    made = endpoint("/private")
    granted = endpoint("/private", topics=["order.paid"], personal_fields=["*"])
    viewer, editor = staff("view_endpoint"), staff("change_endpoint")
    assert "/private" not in viewer.get(page("endpoint_change", made.pk)).text
    for name in ("secret", "rotate", "pause", "test", "replay"):
        assert operate(editor, made, name).status_code == 403

    form = {**FORM, "url": receiver.url("/mine"), "personal_fields": "/email"}
    for each in made, granted:
        assert editor.post(page("endpoint_change", each.pk), form).status_code == 302
        each.refresh_from_db()
    assert (made.url, made.personal_fields) == (receiver.url("/mine"), [])
    assert (granted.url, granted.personal_fields) == (receiver.url("/private"), ["*"])
    assert (made.topics, granted.topics) == (["order.*", "person.added"], ["order.paid"])
    assert granted.max_concurrency == 5


def test_a_secret_is_shown_only_on_request_and_that_is_recorded(endpoint):
    client, made = staff(), endpoint()
    assert made.secret not in client.get(page("endpoint_operate", made.pk, "secret")).text
    shown = operate(client, made, "secret")
    assert made.secret in shown.text
    assert "no-store" in shown["Cache-Control"]
    rotated = operate(client, made, "rotate", hours=1)
    assert made.secret != Endpoint.objects.get().secret == rotated.context["secret"]
    assert LogEntry.objects.count() == 2


def test_the_buttons_test_disable_resume_and_replay(endpoint, receiver):
    client, made, _ = staff(), endpoint(), endpoint("/other", topics=["order.paid"])
    operate(client, made, "test")
    assert send() == 1
    assert receiver.requests[0].data == {"endpoint_id": made.pk}

    operate(client, made, "disable"), place()
    assert send() == 0
    assert operate(client, made, "replay").context["form"].has_error("__all__", "state")
    operate(client, made, "resume")
    period = {"since": "2020-01-01T00:00", "until": "2019-01-01T00:00"}
    assert operate(client, made, "replay", **period).context["form"].has_error("until")
    operate(client, made, "replay", since=period["since"])
    assert send() == 1
    assert list(AuditEntry.objects.order_by("id").values_list("action", "count")) == [
        (f"webhooks.{name}", 1) for name in ("test", "disable", "resume", "replay")
    ]


@pytest.mark.slow
def test_a_replay_runs_in_steps_and_stops_while_the_endpoint_is_disabled(endpoint, monkeypatch):
    monkeypatch.setattr("django_outbox.webhooks.outgoing.bulk_replay.CHUNK", 2)
    monkeypatch.setattr("django_outbox.admin.bulk.SECONDS", 0)
    client, made = staff(), endpoint()
    place(), place(), place()
    assert send() == 3
    address = operate(client, made, "replay", include_delivered="on")["Location"]
    assert client.get(address).context["progress"]["percent"] == 66
    assert send() == 2
    webhooks.disable_endpoint(made)
    assert client.post(address, {"script": "1"}).json()["problem"]
    webhooks.resume_endpoint(made)
    assert staff("view_endpoint").post(address, {"cancel": ""}).status_code == 403
    assert client.post(address, {"script": "1"}).json()["is_over"]
    assert send() == 1
    assert AuditEntry.objects.values_list("count", "outcome").get() == (3, "done")


@pytest.mark.slow
def test_the_lists_pause_and_resend(endpoint, receiver):
    client, made, other = staff(), endpoint(), endpoint("/other")
    message_id = place()
    send()
    log = page("attempt_changelist")
    for query, count in {
        f"endpoint={made.pk}": 1,
        f"q={message_id}": 2,
        "q=x": 0,
        "result=failed": 0,
    }.items():
        assert len(client.get(f"{log}?{query}").context["cl"].result_list) == count
    assert client.get(page("attempt_change", made.attempts.get().pk)).status_code == 200

    client.post(page("endpoint_changelist"), {"action": "pause", "_selected_action": other.pk})
    selected = list(Attempt.objects.values_list("pk", flat=True))
    client.post(log, {"action": "resend", "_selected_action": selected})
    assert send() == 1
    client.post(page("endpoint_changelist"), {"action": "resume", "_selected_action": other.pk})
    assert send() == 1
    assert {each.headers["webhook-id"] for each in receiver.requests} == {str(message_id)}


@pytest.mark.slow
def test_a_tenant_sees_only_its_own_endpoints(endpoint, settings, receiver):
    settings.OUTBOX_TENANTS, client = HOOK, staff()
    with tenant("acme"):
        theirs = endpoint()
        place()
    send()
    with tenant("beta"):
        client.post(page("endpoint_add"), {**FORM, "owner": "", "url": receiver.url()})
        own = webhooks.endpoints_of(webhooks.TENANT).get()
        assert list(client.get(page("endpoint_changelist")).context["cl"].result_list) == [own]
        assert not client.get(page("attempt_changelist")).context["cl"].result_list
        assert operate(client, theirs, "secret").status_code == 404
    assert len(client.get(page("endpoint_changelist")).context["cl"].result_list) == 2


def test_headers_can_be_written_but_not_read(database, receiver):
    client, form = staff(), {**FORM, "url": receiver.url()}
    token = {"headers": "Authorization: Bearer private\r\n\r\nX-Url: a:b"}
    for wrong in (
        {**token, "topics": "unknown"},
        {"headers": "private"},
        {"headers": "Host: private"},
    ):
        answer = client.post(page("endpoint_add"), form | wrong)
        assert "headers" in answer.context["adminform"].form.errors
        assert "private" not in answer.text
    client.post(page("endpoint_add"), form | token)
    change = page("endpoint_change", Endpoint.objects.get().pk)
    for viewer in client, staff("view_endpoint"):
        text = viewer.get(change).text
        assert ("Authorization, X-Url" in text, "private" in text) == (True, False)
    for values in ({"description": "kept"}, {"delete_headers": "on"}):
        assert client.post(change, form | values).status_code == 302
        place(), send()
    assert [each.headers.get("x-url") for each in receiver.requests] == ["a:b", None]
    assert "private" not in str([*LogEntry.objects.values(), *AuditEntry.objects.values()])


@pytest.mark.slow
def test_events_are_listed_and_retried(endpoint, receiver):
    made, client = endpoint(), staff()
    delivered, _ = place(), send()
    receiver.answers["/"] = 503
    failed, _ = place(), send()
    address = page("endpoint_events", made.pk)
    assert address in client.get(page("endpoint_change", made.pk)).text
    assert staff("view_attempt").get(address).status_code == 403
    assert str(delivered) in client.get(address, {"page": "odd"}).text
    text = client.get(address, {"status": "retrying"}).text
    assert [str(each) in text for each in (failed, "HTTP 503", delivered)] == [True, True, False]
    assert operate(staff("view_endpoint"), made, "retry").status_code == 403
    assert operate(client, made, "retry").status_code == 302
    assert send() == 1


def test_a_tenant_does_not_see_the_endpoints_of_its_predecessor(endpoint, settings):
    settings.OUTBOX_TENANTS, client = HOOK, staff()
    with tenant("acme"):
        made, _ = endpoint(), place()
    send(), retire_endpoints_of_tenant("acme")
    assert "Retired at" in client.get(page("endpoint_change", made.pk)).text
    with tenant("acme"):
        assert client.get(page("endpoint_events", made.pk)).status_code == 404
        for name in ("endpoint", "attempt"):
            assert not client.get(page(f"{name}_changelist")).context["cl"].result_list
