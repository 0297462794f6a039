"""Dead deliveries and stored consumers in the admin."""

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.urls import reverse

from django_outbox.admin import bulk
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.encryption import rotation
from django_outbox.models import AuditEntry, Destination
from django_outbox.operations.dead_letters import deliveries as dead_deliveries
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import NAME, to_the_end
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

PAGE = "admin:django_outbox_outboxmessage_dead_letters"


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("ledger", "#")):
        yield


@pytest.mark.slow
def test_all_matching_dead_deliveries_are_requeued_but_no_later_ones(browse, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.dead_letters.actions.PAGE", 2)
    publish(*range(5))
    end(to("ledger")[:3], "dead", days_ago=1, error="<b>ValueError</b>")
    end(to("ledger")[3:4], "dead", days_ago=1, error="KeyError")
    client, address = browse("view", "requeue"), f"{reverse(PAGE)}?error=value"
    page = client.get(address)
    found = page.context["found"]
    assert (found.matching, len(found.letters)) == (3, 2)
    assert b"<b>Value" not in page.content
    assert len(client.get(f"{address}&after={found.next_after}").context["found"].letters) == 1
    end(to("ledger")[4:], "dead", error="ValueError")
    form = {"everything": "on", "shown_at": page.context["shown_at"], "reason": "fixed"}
    assert client.post(address, {**form, "action": "discard"}).status_code == 403
    assert client.post(address, {**form, "action": "requeue", "shown_at": "x"}).status_code == 400
    client.post(address, {**form, "action": "requeue"})
    assert [each.status for each in to("ledger")] == ["pending"] * 3 + ["dead"] * 2
    assert LogEntry.objects.count() == 1


@pytest.mark.slow
def test_dead_deliveries_are_discarded_in_steps_with_one_audit_entry(browse, monkeypatch):
    monkeypatch.setattr(dead_deliveries, "CHUNK", 1)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    monkeypatch.setattr(bulk, "SECONDS_BY_HAND", 0)
    publish(1, 2, 3)
    end(to("ledger"), "dead", days_ago=1)
    form = {"everything": "on", "shown_at": "2999-01-01", "reason": "old", "action": "discard"}
    client = browse("view", "discard")
    assert client.post(reverse(PAGE), form).context["matching"] == to("ledger").dead().count() == 3
    page = client.post(reverse(PAGE), form | {"confirmed": "1"}, follow=True)
    assert (to("ledger").dead().count(), page.context["progress"]["percent"]) == (2, 33)
    to_the_end(client, page)
    entry = AuditEntry.objects.get()
    assert (to("ledger").dead().count(), entry.count, entry.outcome) == (0, 3, "done")


@pytest.mark.slow
def test_an_action_that_is_cancelled_during_a_step_reports_its_final_count(browse, monkeypatch):
    publish(1, 2, 3)
    end(to("ledger"), "dead", days_ago=1)
    client, other, told = browse("view", "requeue"), browse("view", "requeue"), []
    change = dead_deliveries.DeadDeliveries.change

    def cancel_meanwhile(*args, **kwargs):
        visit = change(*args, **kwargs)
        told.append(other.post(AuditEntry.objects.get().plan["page"], {"cancel": ""}, follow=True))
        return visit

    monkeypatch.setattr(dead_deliveries.DeadDeliveries, "change", cancel_meanwhile)
    form = {"everything": "on", "shown_at": "2999-01-01", "reason": "old", "action": "requeue"}
    client.post(reverse(PAGE), form)
    assert all(each in told[0].text for each in ("not final", "data-outbox-reload"))
    final = other.get(AuditEntry.objects.get().plan["page"])
    assert final.context["progress"]["text"] == "3 messages requeued."


def test_the_command_has_a_dry_run_and_leaves_one_audit_entry(capsys):
    publish(1, 2, 3)
    end(to("ledger"), "dead")
    call_command("outbox_dead_letters", "--requeue", "--all", "--dry-run")
    assert "3" in capsys.readouterr().out
    assert (to("ledger").dead().count(), AuditEntry.objects.count()) == (3, 0)
    call_command("outbox_dead_letters", "--requeue", "--all")
    assert AuditEntry.objects.values_list("action", "count").get() == ("dead_letters.requeue", 3)


def test_personal_data_of_a_dead_delivery_is_masked_until_it_is_revealed(browse, person):
    Relay().drain()
    end(to("ledger"), "dead")
    client, address = browse("view", "reveal"), f"{reverse(PAGE)}?id={person.message_id}"
    assert NAME not in client.get(address).content.decode()
    assert NAME in client.post(address, {"action": "reveal"}).content.decode()


@pytest.mark.parametrize(("status", "remaining"), [("pending", 1), ("dead", 1), ("done", 0)])
def test_a_message_that_a_delivery_needs_is_reencrypted(person, settings, status, remaining):
    Relay().drain()
    end(to("ledger"), status)
    rings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    new = "b:primary:vsZh2rQ9jNBlFp4K/ju6rF2pytnCpJXReD3F9566KU0="
    ring = f"{new},{rings['default'].replace(':primary:', ':retired:')}"
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**rings, "default": ring}}
    source, task = PayloadSource(), rotation.Task(using="default", limit=10)
    assert source.remaining(task) == source.step(task, None).changed == remaining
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
