"""The admin's pages for outboxes in two databases."""

import re
from types import ModuleType
from uuid import uuid7

import pytest
from django.contrib.admin import AdminSite
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import OperationalError, connections
from django.urls import path

from django_outbox import admin
from django_outbox.admin import search
from django_outbox.databases import outbox_alias
from django_outbox.models import OutboxMessage, Pause, Status
from django_outbox.webhooks.outgoing.admin import EndpointAdmin
from django_outbox.webhooks.outgoing.models import Endpoint
from tests.integration.admin.conftest import LIST, hidden
from tests.support.databases import needs_postgresql
from tests.support.tables import empty_tables
from tests.support.tenants import OWN_TABLES, active
from tests.support.webhooks import LOOPBACK, event_types

OTHER = "sqlite"
THERE = f"{LIST}in/{OTHER}/"
ENDPOINTS = "/admin/django_outbox_webhooks/endpoint/"
pytestmark = [
    pytest.mark.slow,
    needs_postgresql,
    pytest.mark.django_db(databases=["default", OTHER]),
]


class ByTenant:
    def db_for_write(self, model, **hints):
        return OTHER if active.get() == "acme" else "default"

    db_for_read = db_for_write


class WebhooksInDefault:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default" if app_label == "django_outbox_webhooks" else None


@pytest.fixture(autouse=True)
def site(settings, client):
    if connections["default"].vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    empty_tables(OTHER)  # Other tests use it as their default database.
    publishers = {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    settings.OUTBOX = {"PUBLISHERS": publishers, "DATABASES": ["default", OTHER]}
    site, urls = AdminSite(), ModuleType("urls")
    admin.register(site)
    site.register(Endpoint, EndpointAdmin)
    urls.urlpatterns = [path("admin/", site.urls)]
    settings.ROOT_URLCONF = urls
    client.force_login(User.objects.create_superuser("operator"))
    return site


@pytest.fixture
def tenants(settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    settings.DATABASE_ROUTERS = [ByTenant()]


def dead(alias):
    return OutboxMessage.objects.using(alias).create(
        message_id=uuid7(), topic="a.b", payload={}, status=Status.DEAD, aggregate_id="17"
    )


def test_an_action_in_a_tenants_database_is_logged_in_that_of_the_operator(tenants, client):
    message = dead(OTHER)
    confirmation = client.post(f"{THERE}act/requeue/", {"filters": "state=dead"})
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', confirmation.text))
    client.post(f"{THERE}act/requeue/", form | {"reason": "fixed"})
    assert OutboxMessage.objects.using(OTHER).get().status == Status.PENDING
    assert "Personal data revealed" in client.post(f"{THERE}{message.pk}/reveal/").text
    assert not LogEntry.objects.using(OTHER).exists()
    entry = LogEntry.objects.filter(object_id=f"{OTHER}:{message.pk}").first()
    page = client.get(entry.get_admin_url(), follow=True)
    assert page.request["PATH_INFO"] == f"{THERE}{message.pk}/change/"
    assert "Personal data revealed" in page.text


def test_the_log_of_an_endpoint_leads_to_its_own_database(tenants, client, settings):
    there = f"{ENDPOINTS}in/{OTHER}/"
    settings.OUTBOX_WEBHOOKS = LOOPBACK
    form = {"owner": "a", "url": "http://127.0.0.1/", "topics": "#", "max_concurrency": "5"}
    with event_types():
        assert client.post(f"{there}add/", form).status_code == 302
    pk = Endpoint.objects.using(OTHER).get().pk
    client.post(there, {"action": "pause", "_selected_action": pk})
    assert len(client.get(f"{there}{pk}/history/").context["action_list"]) == 2
    for entry in LogEntry.objects.all():
        page = client.get(entry.get_admin_url(), follow=True)
        assert page.request["PATH_INFO"] == f"{there}{pk}/change/"
    client.post(f"{there}{pk}/delete/", {"post": "yes"})
    assert [each.object_id for each in LogEntry.objects.all()] == [f"{OTHER}:{pk}"] * 3
    assert not LogEntry.objects.using(OTHER).exists()


@pytest.mark.parametrize(("start", "other"), [(LIST, OTHER), (THERE, "default")])
def test_the_search_links_to_the_other_databases_with_matches(client, start, other):
    dead("default"), dead(OTHER)
    page = client.post(f"{start}search/", {"text": "17"}, follow=True)
    assert page.request["PATH_INFO"] == start
    assert f'matches too: <a href="{LIST}in/{other}/?' in page.text


def test_the_search_names_a_database_that_fails(client, monkeypatch):
    def find(*arguments):
        if outbox_alias() == OTHER:
            raise OperationalError
        return LIST

    monkeypatch.setattr(search, "_search", find)
    [told] = client.post(f"{LIST}search/", {"text": "17"}, follow=True).context["messages"]
    assert f"The database '{OTHER}' could not be searched" in told.message


def test_a_page_names_its_database_if_that_is_unreachable(client, monkeypatch):
    def refuse(*arguments):
        raise OperationalError

    with connections[OTHER].execute_wrapper(refuse), monkeypatch.context() as patch:
        patch.setattr(connections[OTHER], "is_usable", lambda: False)
        page = client.get(THERE)
    assert page.status_code == 503
    assert page.context["title"] == f"The database '{OTHER}' is unreachable"
    assert f'href="{LIST}in/default/"' in page.text


def test_a_database_without_webhook_tables_has_no_webhook_pages(settings, client):
    settings.DATABASE_ROUTERS = [WebhooksInDefault()]
    assert client.get(f"{ENDPOINTS}in/{OTHER}/").status_code == 404
    assert f"{ENDPOINTS}in/{OTHER}/" not in client.get(ENDPOINTS).text
    assert f"{ENDPOINTS}in/{OTHER}/" not in client.get(f"{THERE}dashboard/").text


TASK = {"selected": "task:shop.tasks.charge", "confirmed": "1", "reason": "a bug"}
TOPIC = {"kind": "topic", "name": "order.#", "reason": "a bug"}
EVERYWHERE = {"everywhere": "on"}
PAUSES = "/admin/django_outbox/pause/"


def paused():
    return [each for each in ("default", OTHER) if Pause.objects.using(each).active().exists()]


def told(page, level):
    return " ".join(each.message for each in page.context["messages"] if each.level_tag == level)


def test_a_pause_says_which_databases_it_leaves_running(client):
    for action, expected in [("pause", [OTHER]), ("resume", [])]:
        address = f"{THERE}selected/{action}/"
        form = hidden(client.post(address, {"selected": TASK["selected"]}))
        page = client.post(address, form | TASK, follow=True)
        assert f"'{OTHER}', and not to 'default'" in told(page, "warning")
        assert paused() == expected


def test_the_selected_rows_are_paused_and_resumed_in_all_databases_by_default(client):
    for action, expected in [("pause", ["default", OTHER]), ("resume", [])]:
        address = f"{THERE}selected/{action}/"
        page = client.post(address, {"selected": TASK["selected"]})
        assert re.search('name="everywhere"[^>]* checked', page.text)
        client.post(address, hidden(page) | TASK | EVERYWHERE)
        assert paused() == expected


@pytest.mark.parametrize("has_tenants", [False, True])
def test_a_topic_is_paused_on_one_tab_and_resumed_on_another(client, request, has_tenants):
    if has_tenants:
        request.getfixturevalue("tenants")
    client.post(f"{PAUSES}new/", TOPIC | EVERYWHERE)
    assert paused() == ["default", OTHER]
    client.post(f"{PAUSES}in/{OTHER}/{Pause.objects.using(OTHER).get().pk}/resume/", EVERYWHERE)
    assert (paused(), LogEntry.objects.count()) == ([], 4)


def test_a_resume_leaves_another_operators_pause_in_another_database(client):
    client.post(f"{PAUSES}new/", TOPIC | EVERYWHERE)
    other = Pause.objects.create(kind="topic", name="order.#", paused_by="bob", reason="fraud")
    address = f"{PAUSES}in/{OTHER}/{Pause.objects.using(OTHER).get().pk}/resume/"
    page = client.post(address, EVERYWHERE, follow=True)
    assert list(Pause.objects.active()) == [other]
    assert "bob" in told(page, "error")


def test_a_pause_names_the_database_in_which_it_has_failed(client):
    def refuse(*arguments):
        raise OperationalError

    with connections[OTHER].execute_wrapper(refuse):
        client.post(f"{PAUSES}new/", TOPIC | EVERYWHERE)
    assert f"failed in the database '{OTHER}'" in told(client.get(PAUSES), "error")
    assert Pause.objects.active().exists()


@pytest.mark.parametrize(("start", "other"), [(LIST, OTHER), (THERE, "default")])
def test_the_search_in_payloads_offers_the_other_databases(client, start, other):
    order = dead(other)
    OutboxMessage.objects.using(other).update(payload={"order": "SO-7"})
    offer = client.post(f"{start}search/", {"text": "SO-7"}, follow=True)
    assert f'formaction="{start}search/payloads/"' in offer.text
    first = client.post(f"{start}search/payloads/", {"text": "SO-7"})
    [url] = re.findall('formaction="(.*?)"', first.text)
    assert f"{LIST}in/{other}/{order.pk}/change/" in client.post(url, {"term": "SO-7"}).text
