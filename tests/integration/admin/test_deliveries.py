"""Dead deliveries and stored consumers in the admin."""

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.urls import reverse

from django_outbox.deliveries.destinations import store_consumers
from django_outbox.encryption import rotation
from django_outbox.models import AuditEntry, Destination
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import NAME
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

PAGE = "admin:django_outbox_outboxmessage_dead_letters"


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("ledger", "#")):
        yield


def test_the_command_has_a_dry_run_and_leaves_one_audit_entry(capsys):
    publish(1, 2, 3)
    end(to("ledger"), "dead")
    call_command("outbox_dead_letters", "--requeue", "--all", "--dry-run")
    assert "3" in capsys.readouterr().out
    assert (to("ledger").dead().count(), AuditEntry.objects.count()) == (3, 0)
    call_command("outbox_dead_letters", "--requeue", "--all")
    assert AuditEntry.objects.values_list("action", "count").get() == ("dead_letters.requeue", 3)


def test_personal_data_of_a_dead_delivery_is_masked_on_the_page_to_which_its_id_leads(
    browse, person
):
    Relay().drain()
    end(to("ledger"), "dead")
    client = browse("view", "reveal")
    page = client.get(f"{reverse(PAGE)}?id={person.message_id}", follow=True)
    assert (page.context["message"], NAME in page.text) == (person, False)


@pytest.mark.parametrize("status", ["pending", "dead", "done"])
def test_a_message_is_reencrypted_whatever_its_delivery_says(person, settings, status):
    Relay().drain()
    end(to("ledger"), status)
    rings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    new = "b:primary:vsZh2rQ9jNBlFp4K/ju6rF2pytnCpJXReD3F9566KU0="
    ring = f"{new},{rings['default'].replace(':primary:', ':retired:')}"
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**rings, "default": ring}}
    source, task = PayloadSource(), rotation.Task(using="default", limit=10)
    assert source.remaining(task) == source.step(task, None).changed == 1
    assert source.remaining(task) == 0


def test_an_operator_removes_a_consumer_or_its_old_patterns(browse):
    gone, ledger = store_consumers([consumer("gone"), consumer("ledger", "old.*")])
    publish(1)
    addresses = [
        reverse("admin:django_outbox_destination_remove", args=[each.pk]) for each in (gone, ledger)
    ]
    viewer = browse("view_destination")
    listed = viewer.get(reverse("admin:django_outbox_destination_changelist")).content.decode()
    assert not any(each in listed for each in addresses)
    assert viewer.post(addresses[0], {"reason": "gone"}).status_code == 403
    client = browse("view_destination", "delete_destination")
    listed = client.get(reverse("admin:django_outbox_destination_changelist")).text
    assert all(each in listed for each in addresses)
    assert client.post(addresses[0], {"reason": "gone"}).status_code == 200
    assert to("gone").count() == 1
    client.post(addresses[0], {"reason": "gone", "with_deliveries": "on"})
    client.post(addresses[1], {"reason": "renamed"})
    client.post(addresses[1], {"reason": "again"})
    assert Destination.objects.get().patterns == ["#"]
    assert (to("ledger").count(), LogEntry.objects.count()) == (1, 2)
