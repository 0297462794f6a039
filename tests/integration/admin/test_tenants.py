"""What a superuser can reach in the admin while a tenant is active."""

import re
from contextlib import closing
from uuid import uuid4

import pika
import psycopg
import pytest
from django.contrib import admin
from django.db import connection

from django_outbox.admin.steps import visible_status
from django_outbox.models import Pause
from django_outbox.operations.audit import audited
from tests.integration.admin.conftest import LIST, make
from tests.support.databases import on_postgresql
from tests.support.plants import Plant
from tests.support.tenants import HOOK, OWN_TABLES, tenant

pytestmark = pytest.mark.slow

LOG = "/admin/django_outbox/auditentry/"
PAUSE = "/admin/django_outbox/pause/new/", {"kind": "topic", "name": "a.#", "reason": "x"}


@pytest.fixture
def owner(database, settings, admin_client):
    settings.OUTBOX_TENANTS = HOOK
    return admin_client


def addresses(pk):
    """Every page of the app, so that a page that is added later is covered too."""
    values = {"key": uuid4(), "name": "discard"}
    for model, pages in admin.site._registry.items():
        if model._meta.app_label == "django_outbox" and model._meta.model_name != "auditentry":
            for each in filter(lambda each: each.name, pages.get_urls()):
                route = re.sub(
                    r"<\w+:(\w+)>", lambda m: str(values.get(m[1], pk)), str(each.pattern)
                )
                yield f"/admin/django_outbox/{model._meta.model_name}/{route}"


def test_every_page_of_a_shared_outbox_is_refused(owner):
    message = make()
    with tenant("acme"):
        answers = {
            (address, ask.__name__): ask(address, follow=True)
            for address in addresses(message.pk)
            for ask in (owner.get, owner.post)
        }
        assert owner.post(*PAUSE).status_code == 403
        menu = owner.get("/admin/").text

    assert len(answers) > 80
    # Django leads from the history of a row that does not exist to the index page.
    assert not [
        key
        for key, answer in answers.items()
        if answer.status_code != 403 and answer.redirect_chain != [("/admin/", 302)]
    ]
    assert set(re.findall(r"/admin/django_outbox/\w+/", menu)) == {LOG}
    assert not Pause.objects.exists()


@pytest.mark.parametrize("name", [None, "beta"])
def test_the_whole_outbox_is_operated_without_a_tenant_or_from_a_named_one(owner, settings, name):
    settings.OUTBOX_OPERATOR_TENANTS = ["beta"]
    message = make()
    with tenant("acme"), audited("pause", "what acme did"):
        assert owner.get(LIST).status_code == 403

    with tenant(name):
        assert "Jane Doe" in owner.get(f"{LIST}{message.pk}/change/").text
        assert "what acme did" in owner.get(LOG).text
        owner.post(*PAUSE)
    assert Pause.objects.exists()


@pytest.mark.parametrize("hook", [HOOK, OWN_TABLES])
def test_the_report_on_all_tenants_keys_is_for_operators(owner, settings, hook):
    settings.OUTBOX_TENANTS, settings.OUTBOX_OPERATOR_TENANTS = hook, ["beta"]
    page = "/admin/django_outbox_encryption/keyfingerprint/"

    with tenant("acme"):
        assert owner.get(page).status_code == owner.post(page).status_code == 403
        assert page not in owner.get("/admin/").text
    with tenant("beta"):
        assert page in owner.get("/admin/").text


def test_a_setting_that_is_not_a_list_names_no_operator(owner, settings):
    settings.OUTBOX_OPERATOR_TENANTS = "acme"

    with tenant("acme"):
        assert owner.get(LIST).status_code == 403


def test_a_tenant_with_its_own_outbox_does_not_reach_the_broker(owner, settings, rabbitmq):
    plant = Plant(rabbitmq, TYPE="classic")
    settings.OUTBOX = {"TOPOLOGY": plant.settings}
    settings.OUTBOX_TENANTS = OWN_TABLES
    letter = pika.BasicProperties(message_id=str(uuid4()), type="of.beta")
    plant.send_to_queue(b"{}", letter, plant.dead_letter_queue)
    plant.wait_for_dead(1)
    page = f"{LIST}dead-letters/?queue={plant.dead_letter_queue}"
    try:
        assert "of.beta" in owner.get(page).text
        assert plant.queue in owner.get(f"{LIST}dashboard/").text
        with tenant("acme"):
            assert owner.get(f"{LIST}{make().pk}/change/").status_code == 200
            assert "of.beta" not in owner.get(page).text
            assert plant.queue not in owner.get(f"{LIST}dashboard/").text
            discard = {"action": "discard", "reason": "x", "_selected_action": letter.message_id}
            owner.post(page, discard | {"confirmed": 1})
        assert plant.broker.count(plant.dead_letter_queue) == 1
    finally:
        plant.remove()


@on_postgresql
def test_a_tenant_is_not_shown_the_sessions_of_the_server(database, settings, outbox_settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    outbox_settings(ALERT_AGE=0.001)
    parameters = {**connection.get_connection_params(), "application_name": "report of beta"}
    with closing(psycopg.connect(**parameters)) as report:
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        report.execute("SELECT 1")
        assert "report of beta" in str(visible_status().vacuum_holders)
        with tenant("acme"):
            assert visible_status().vacuum_holders == ()
