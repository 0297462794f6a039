"""The admin's index, and what all pages have in common."""

import re
from copy import deepcopy
from html import unescape

import django
import pytest
from django.contrib.admin import AdminSite
from django.contrib.auth.models import User
from django.urls import path

import django_outbox.admin
from django_outbox.models import AuditEntry, RelayProcess
from tests.integration.admin.conftest import LIST, make

pytestmark = pytest.mark.slow


MAIN = ["Dashboard", "Consumers and tasks", "Messages", "Dead letters", "Pauses"]
OVERRIDE = "\u202e"


class OwnSite(AdminSite):
    def get_app_list(self, request, app_label=None):
        return [app | {"name": "Ours"} for app in super().get_app_list(request, app_label)]


site = OwnSite(name="operations")
django_outbox.admin.register(site)
urlpatterns = [path("operations/", site.urls)]


def entries(page):
    (app,) = (each for each in page.context["app_list"] if each["app_label"] == "django_outbox")
    return {each["name"]: each["admin_url"] for each in app["models"]}


@pytest.fixture
def owner(database, client):
    client.force_login(User.objects.create_superuser("owner"))
    return client


def test_the_index_has_the_main_pages_and_the_dashboard_links_to_the_others(owner):
    main = entries(owner.get("/admin/"))
    assert list(main)[: len(MAIN)] == MAIN
    assert len(main) <= 6
    everything = entries(owner.get("/admin/django_outbox/"))
    assert {"Audit log", "Relays"} < everything.keys() - main.keys()
    dashboard = owner.get(main["Dashboard"]).text
    for address in everything.values():
        assert f'href="{address}' in dashboard
        assert owner.get(address).status_code == 200


@pytest.mark.urls(__name__)
def test_a_site_of_the_project_gets_the_same_and_keeps_its_own_changes(owner):
    page = owner.get("/operations/")
    assert list(entries(page))[: len(MAIN)] == MAIN
    assert entries(page)["Dashboard"].startswith("/operations/")
    assert page.context["app_list"][0]["name"] == "Ours"


def test_a_user_without_the_dashboard_keeps_the_pages_that_they_may_view(browse):
    assert list(entries(browse("view_relayprocess").get("/admin/"))) == ["Relays"]
    assert list(entries(browse("view").get("/admin/"))) == MAIN[:-1]


def test_the_sidebar_marks_only_the_current_page(owner):
    for address, name in ((f"{LIST}dashboard/", "Dashboard"), (LIST, "Messages")):
        sidebar = owner.get(address).text.partition('id="nav-sidebar"')[2].partition("</nav>")[0]
        assert re.findall(r'aria-current="page">([^<]+)', sidebar) == [name]


def test_every_time_has_the_same_format(owner):
    relay, message = RelayProcess.objects.create(name="host:1"), make()
    relays = "/admin/django_outbox/relayprocess/"
    for address in (relays, f"{relays}{relay.pk}/change/", LIST, f"{LIST}{message.pk}/change/"):
        text = owner.get(address).text
        assert re.search(r'[> ]\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC(">[^<]+)?</time>', text), address
        assert not re.search(r"[ap]\.m\.|\d\d/\d\d/\d{4}", text), address


def test_pausing_a_topic_that_nothing_matches_warns(owner):
    make(topic="order.placed")

    def warnings(name):
        form = {"kind": "topic", "name": name, "reason": "maintenance"}
        page = owner.post("/admin/django_outbox/pause/new/", form, follow=True)
        return [str(each) for each in page.context["messages"] if each.level_tag == "warning"]

    assert warnings("order.*") == []
    (warning,) = warnings("oder.placed")
    assert "Did you mean 'order.placed'?" in warning


def test_stored_text_cannot_reverse_a_page(owner):
    error = f"refused {OVERRIDE}gnp.exe"
    message = make(
        last_error=error, aggregate_type="file", aggregate_id=error, payload={"a": error}
    )
    pause = {"kind": "topic", "name": "a.#", "reason": error}
    owner.post("/admin/django_outbox/pause/new/", pause)
    entry = f"/admin/django_outbox/auditentry/{AuditEntry.objects.get().pk}/change/"
    pages = [LIST, f"{LIST}{message.pk}/change/", f"{LIST}dashboard/", f"{LIST}dashboard/panel/"]
    for address in (*pages, "/admin/django_outbox/pause/", entry):
        text = re.sub(r"<[^>]*>", "", owner.get(address).text)
        assert (OVERRIDE in text, r"\u202egnp.exe" in text) == (False, True), address
    filtered = owner.get(LIST, {"error": error})
    assert filtered.context["cl"].result_count == 1
    assert f'value="{error}"' in unescape(filtered.text)


@pytest.mark.skipif(django.VERSION < (6, 1), reason="the admin has nonces from Django 6.1")
def test_every_script_and_style_has_the_nonce(owner, settings):
    settings.MIDDLEWARE = [
        *settings.MIDDLEWARE,
        "django.middleware.csp.ContentSecurityPolicyMiddleware",
    ]
    templates = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    settings.TEMPLATES = templates
    make()
    owner.post(f"{LIST}act/discard/", {"filters": "?state=dead", "confirmed": 1, "reason": "old"})
    pages = [
        *entries(owner.get("/admin/django_outbox/")).values(),
        AuditEntry.objects.get().plan["page"],
    ]
    for address in (*pages, "/admin/django_outbox_encryption/keyfingerprint/"):
        tags = re.findall(r"<(?:script|style|link)\b[^>]*>", owner.get(address).text)
        assert tags
        assert [each for each in tags if 'nonce="' not in each] == [], address
