"""A message's page, its history and the audit log tell what has really happened."""

from dataclasses import dataclass
from datetime import datetime, timedelta

import pytest
from django.db.models import F

from django_outbox.consumers.registry import Mode
from django_outbox.exceptions import CallRefused
from django_outbox.idempotency.calls import once_outside
from django_outbox.idempotency.sealing import outcome_binding
from django_outbox.models import AuditEntry, Delivery, ExternalCall, OutboxMessage, ProcessedMessage
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, NAME, make
from tests.integration.admin.previews import confirm, matching, retry_later, statuses, ticked, told
from tests.support.databases import on_every_database
from tests.support.deliveries import consume
from tests.support.receiving import foreign, receive
from tests.support.stored_calls import run
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture
def client(browse, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    return browse("view", "requeue", "discard", "replay", "reveal", name="ayse")


@pytest.fixture
def runs(client):
    """The events that the consumer ``warehouse`` has handled."""
    handled = []
    with deployed(consumer("warehouse", handler=handled.append)):
        yield handled


@pytest.fixture(params=["own", "received"])
def shipped(request, runs):
    """An event that ``warehouse`` has handled a day ago."""
    if request.param == "own":
        publish(1, aggregate=("order", "4711"))
    else:
        receive(foreign(event_id="order-4711", aggregate=4711))
    consume()
    day = timedelta(days=1)
    ProcessedMessage.objects.update(processed_at=F("processed_at") - day)
    times = ("created_at", "started_at", "last_attempted_at", "finished_at")
    Delivery.objects.update(**{name: F(name) - day for name in times})
    OutboxMessage.objects.update(created_at=F("created_at") - day * 2)
    return OutboxMessage.objects.get()


def page_of(client, message):
    return client.get(f"{LIST}{message.pk}/change/")


@dataclass(eq=False)
class Near:
    """A stored time. On MySQL, each duplicate adds a microsecond to that of an inbox row."""

    at: datetime

    def __eq__(self, other):
        return abs(self.at - other) < timedelta(microseconds=10)

    __hash__ = None


def times_of(page, title):
    return [Near(each.at) for each in page.context["timeline"] if each.title == title]


def replay(message, *options):
    run("outbox_replay", "--id", str(message.message_id), *options)


def press(client, action, name, state, message):
    """Press a consumer's button on the page of a message."""
    delivery = to(name).get(message_id=message.message_id)
    form = {"kind": "consumer", "name": name, "state": state, "from_page": message.pk}
    return client.post(f"{LIST}deliveries/{action}/", form | {"_selected_action": delivery.pk})


def discard_for_all(client, message):
    return client.post(f"{LIST}act/discard/", {"_selected_action": message.pk, "from_page": "1"})


def history(client, message):
    page = client.get(f"{LIST}{message.pk}/history/")
    return [(each.title, each.detail) for each in page.context["operations"]]


def test_a_replay_that_the_inbox_skips_is_not_shown_as_handled(client, shipped, runs):
    first = ProcessedMessage.objects.get().processed_at
    for _replay in range(2):
        replay(shipped, "--reason", "restored")
        assert times_of(page_of(client, shipped), "Handled: warehouse") == [first]
        Relay().drain()
        assert times_of(page_of(client, shipped), "Handled: warehouse") == [first]
        consume()
        page = page_of(client, shipped)
        assert times_of(page, "Handled: warehouse") == [first]
        assert times_of(page, "Skipped: warehouse") == [to("warehouse").get().finished_at]
        assert Near(page.context["receivers"][0].receiver.at) == first
        assert "Running time" not in page.text
        assert not times_of(page, "Published")
    assert len(runs) == 1
    assert len(times_of(page, "Replay: restored")) == 2


def test_the_first_run_stays_in_the_timeline_after_a_forced_replay(client, shipped, runs):
    first = to("warehouse").get().finished_at
    replay(shipped, "--consumer", "warehouse", "--force")
    assert times_of(page_of(client, shipped), "Handled: warehouse") == [first]
    consume()
    page = page_of(client, shipped)
    assert len(runs) == 2
    assert times_of(page, "Handled: warehouse") == [first, to("warehouse").get().finished_at]
    assert not times_of(page, "Skipped: warehouse")


def test_a_forced_replay_does_not_take_a_skipped_one_for_the_first_run(client, shipped):
    first = ProcessedMessage.objects.get().processed_at
    replay(shipped)
    consume()
    replay(shipped, "--consumer", "warehouse", "--force")
    assert times_of(page_of(client, shipped), "Handled: warehouse") == [first]


@pytest.mark.parametrize("options", [(), ("--consumer", "warehouse", "--force")])
def test_the_discard_of_a_replay_does_not_deny_the_first_run(client, shipped, options):
    replay(shipped, *options)
    assert told(discard_for_all(client, shipped)) == {"handled": "warehouse (1)"}
    Relay().drain()
    by_id = ("--id", str(shipped.message_id), "--status", "pending")
    assert "Will not run" not in run("outbox_discard", *by_id, "--dry-run")
    preview = press(client, "discard", "warehouse", "due", shipped)
    assert told(preview) == {"handled": "warehouse (1)"}
    confirm(client, preview)
    [handled] = times_of(page_of(client, shipped), "Handled: warehouse")
    assert handled.at < shipped.created_at + timedelta(days=1, hours=1)


def test_the_discard_of_a_replay_does_not_deny_what_a_broker_has_got(browse):
    client = browse("view", "discard")
    message = make("published")
    replay(message)
    assert list(told(discard_for_all(client, message))) == ["sent"]


def test_the_buttons_of_the_page_fill_its_history_and_the_audit_log(client, runs):
    [message] = publish(1)
    end(to("warehouse"), "dead")
    confirm(client, press(client, "discard", "warehouse", "dead", message))
    confirm(client, press(client, "requeue", "warehouse", "discarded", message))
    assert history(client, message) == [
        ("Discard (warehouse): OPS-1", "by ayse"),
        ("Restore (warehouse): OPS-1", "by ayse"),
    ]
    entries = AuditEntry.objects.order_by("id")
    assert [each.action for each in entries] == ["deliveries.discard", "deliveries.restore"]
    assert {each.selection for each in entries} == {
        f"consumer warehouse: message id {message.message_id}"
    }


def test_an_action_on_a_list_names_the_consumer(client):
    with deployed(consumer("points"), consumer("warehouse")):
        [message] = publish(1)
        end(to("warehouse"), "dead")
        confirm(client, ticked(client, "discard", "?state=dead", message))
        confirm(client, matching(client, "restore", "?state=discarded"))
    assert list(AuditEntry.objects.order_by("id").values_list("action", "selection")) == [
        ("messages.discard", f"message id {message.message_id}, for warehouse"),
        ("messages.restore", "discarded, for warehouse"),
    ]
    assert [title for title, _by in history(client, message)] == [
        "Discard (warehouse): OPS-1",
        "Restore (warehouse): OPS-1",
    ]


def test_a_command_logs_a_restore_as_a_restore(client):
    message = make()
    run("outbox_discard", "--all", "--reason", "wrong")
    run("outbox_requeue", "--all", "--status", "discarded")
    assert AuditEntry.objects.latest("id").action == "messages.restore"
    assert [title for title, _by in history(client, message)] == ["Discard: wrong", "Restore"]


def test_one_button_discards_a_message_for_all_consumers(client):
    with deployed(*map(consumer, ("mail", "points", "search", "warehouse"))):
        [message] = publish(1)
        end(to("mail"), "done")
        end(to("warehouse"), "dead")
        retry_later(to("points"))
        assert "Discard for all consumers…" in page_of(client, message).text
        preview = discard_for_all(client, message)
        assert told(preview) == {
            "dropped": "points (1), search (1), warehouse (1)",
            "handled": "mail (1)",
        }
        assert confirm(client, preview) == "1 message discarded."
        assert "Discard for all consumers…" not in page_of(client, message).text
    assert statuses("mail") == ["done"]
    assert statuses("points") + statuses("search") + statuses("warehouse") == ["discarded"] * 3


def test_the_page_shows_external_requests_and_reveals_their_outcomes(client, browse):
    keys = []

    def accept(key):
        keys.append(key)
        return {"signed_by": NAME}

    def refuse(key):
        keys.append(key)
        raise CallRefused

    def submit(message):
        once_outside(message, accept, name="submit")
        once_outside(message, refuse, name="archive")

    with deployed(consumer("integrator", handler=submit, mode=Mode.SEEN, max_attempts=1)):
        receive(foreign(event_id="invoice-4711"), foreign())
        consume()
        message = OutboxMessage.objects.get(event_id="invoice-4711")
        page = page_of(client, message)
        shown = [(each.name, each.key, each.state) for each in page.context["external_requests"]]
        assert shown == [("submit", keys[0], "succeeded"), ("archive", keys[1], "failed")]
        assert keys[0] in page.text
        assert NAME not in page.text
        assert "Reveal personal data" in page.text
        assert NAME in client.post(f"{LIST}{message.pk}/reveal/").text
        assert browse("view").post(f"{LIST}{message.pk}/reveal/").status_code == 403

        misplaced = outcome_binding(message.message_id, "another request").encrypt("1")
        ExternalCall.objects.filter(name="submit").update(outcome=misplaced)
        assert "cannot be decrypted" in client.post(f"{LIST}{message.pk}/reveal/").text


def test_a_replay_to_one_consumer_is_in_the_history(client, shipped):
    replay(shipped, "--consumer", "warehouse", "--reason", "just in case")
    consume()
    assert len(times_of(page_of(client, shipped), "Replay (warehouse): just in case")) == 1
