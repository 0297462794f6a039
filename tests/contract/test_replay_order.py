"""A replay goes before the later events of its aggregate that wait, and skips what has been passed."""

from datetime import timedelta
from time import sleep

import pytest
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.management import CommandError
from django.db import transaction

from django_outbox import cancel, enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.lifecycle import Lifecycle
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.models import paused as state
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.messages.replay_to_consumer import replay_to_consumer
from django_outbox.operations.pauses import pause, resume
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse, hidden, to_the_end
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database
from tests.support.origins import origin
from tests.support.stored_calls import run
from tests.support.threads import Worker

__all__ = ["browse", "origin", "shop"]

pytestmark = [on_every_database, pytest.mark.slow]

HOUR = timedelta(hours=1)
WARNING = "have already passed"
SKIP = "1 message that would run out of order"


class Project:
    """It has a task from the start, and ``deploy()`` adds the task ``state``."""

    def __init__(self, shop, origin):
        self.shop = shop
        self.origin = origin
        self.handled = []
        self.rejected = set()
        shop.task("ledger")(lambda message: None)

    def deploy(self):
        def handle(message):
            if message.payload["n"] in self.rejected:
                raise RejectMessage("too early")
            self.handled.append(message.payload["n"])

        self.shop.task("state")(handle)
        store_consumers()

    def send(self, *numbers, aggregate="7"):
        options = {"aggregate": ("order", aggregate)}
        return [self.origin.send("order.placed", {"n": number}, **options) for number in numbers]

    def finish(self):
        self.shop.tick()
        return self.handled


@pytest.fixture
def project(shop, origin, monkeypatch):
    monkeypatch.setattr(state, "INTERVAL", 0)
    return Project(shop, origin)


def claim():
    """Claim what a worker would for the task ``state``, together with its successors."""
    store, lease = store_for(), Lease.new(HOUR, "test")
    store.unblock({Destination.objects.get(name="state").pk: 0})
    [lane] = store.survey("consumer", ["state"]).lanes
    heads = store.claim(lane, 10, 10**6, lease)
    return heads + store.claim_successors(lane, heads, 10, 10**6, lease)


def replay(to_all=False, **options):
    if to_all:
        return REPLAY.apply(OutboxMessage.objects.all(), **options)
    return replay_to_consumer(OutboxMessage.objects.all(), "state", **options)


@pytest.mark.parametrize("to_all", [False, True])
def test_a_paused_task_gets_its_history_first_in_any_number_of_batches(project, to_all):
    project.send(1, 2, 3)
    project.send(101, aggregate="8")
    project.deploy()
    pause(consumer="state", by="ada", reason="history first")
    project.send(4, 5, 6, 7)
    [missed] = project.send(8)
    project.send(9)
    project.send(102, aggregate="8")
    Delivery.objects.filter(message_id=missed, destination__name="state").delete()
    assert not replay(to_all, chunk=2, progress=lambda seen: project.finish()).passed
    resume(consumer="state", by="ada")
    assert [each for each in project.finish() if each < 100] == [1, 2, 3, 4, 5, 6, 7, 8, 9]
    assert [each for each in project.handled if each > 100] == [101, 102]


def test_it_goes_before_claimed_and_retrying_events_which_keep_their_state(project):
    project.send(1)
    project.deploy()
    project.send(2, 3)
    second, third = claim()
    store_for().start([second])
    store_for().retry(second, HOUR, 1, "too early")
    assert not replay().passed
    assert store_for().start([third]) == []
    assert project.finish() == [1]
    assert "Requeued 1 " in run(
        "outbox_requeue", "--consumer", "state", "--status=pending", "--all"
    )
    assert project.finish() == [1, 2, 3]
    assert Delivery.objects.get(message_id=second.message.id, last_error="too early").attempts == 2


def test_it_goes_before_a_dead_event_whose_requeue_still_warns_of_later_ones(
    project, outbox_settings
):
    outbox_settings(ROUTES=[("#", {"on_dead": "pass"})])
    [first] = project.send(1)
    project.deploy()
    project.rejected = {2}
    project.send(2, 3)
    assert project.finish() == [3]
    project.rejected = set()
    assert SKIP in run("outbox_replay", "--consumer", "state", "--id", str(first))
    run("outbox_replay", "--consumer", "state", "--id", str(first), "--out-of-order")
    assert WARNING in run("outbox_requeue", "--consumer", "state", "--all")
    assert project.finish() == [3, 1, 2]


def test_a_restore_after_later_events_needs_consent(project):
    project.deploy()
    project.rejected = {1}
    project.send(1, 2)
    assert project.finish() == []
    run("outbox_discard", "--consumer", "state", "--all", "--reason", "wrong")
    assert project.finish() == [2]
    project.rejected = set()
    restore = ["outbox_requeue", "--consumer", "state", "--status", "discarded", "--all"]
    assert "add --out-of-order" in run(*restore, "--dry-run")
    with pytest.raises(CommandError, match="add --out-of-order"):
        run(*restore)
    assert project.finish() == [2]
    run(*restore, "--out-of-order")
    assert project.finish() == [2, 1]


def test_it_is_passed_by_a_running_event_and_waits_for_it_if_that_is_accepted(project):
    project.send(1)
    project.deploy()
    project.send(2, 3)
    second, third = claim()
    store_for().start([second])
    assert replay().passed == 1
    assert replay(out_of_order=True).passed == 0
    assert project.finish() == []
    assert store_for().finish([second], third) == (True, False)
    assert project.finish() == [1, 3]


def test_it_skips_what_an_event_has_passed_between_two_batches(project):
    project.send(1, 2)
    project.deploy()
    project.send(3)
    assert replay(chunk=1, progress=lambda seen: project.finish()).passed == 1
    assert project.handled == [1, 3]


def test_every_preview_and_action_skips_only_the_events_that_would_run_out_of_order(
    project, browse
):
    client = browse("view", "replay")
    [first] = project.send(1)
    project.send(101, aggregate="8")
    project.deploy()
    project.send(2)

    def confirmation():
        chosen = {ACTION_CHECKBOX_NAME: list(OutboxMessage.objects.values_list("pk", flat=True))}
        return client.post(f"{LIST}act/replay/", chosen)

    def dry_run(*arguments):
        return run("outbox_replay", *arguments, "--dry-run")

    def previews():
        return [confirmation().text, dry_run("--all"), dry_run("--all", "--consumer", "state")]

    def confirm(**answers):
        form = hidden(confirmation()) | {"reason": "test", "confirmed": "1"} | answers
        form[ACTION_CHECKBOX_NAME] = list(OutboxMessage.objects.values_list("pk", flat=True))
        return to_the_end(client, client.post(f"{LIST}act/replay/", form, follow=True)).text

    assert not any(SKIP in each for each in previews())
    assert project.finish() == [2]
    assert all(SKIP in each for each in previews())
    assert 'name="out_of_order"' in confirmation().text
    assert SKIP in confirm()
    assert project.finish() == [2, 101]
    assert SKIP not in confirm(out_of_order="1")
    assert project.finish() == [2, 101, 1]
    assert not any(SKIP in each for each in previews())
    assert SKIP not in dry_run("--consumer", "state", "--force", "--all")
    assert SKIP in dry_run("--consumer", "state", "--force", "--id", str(first))


def test_a_skipped_event_still_reaches_another_consumer_in_its_order(project):
    project.deploy()
    _first, missed, _last = project.send(1, 2, 3)
    Delivery.objects.filter(message_id=missed, destination__name="state").delete()
    assert project.finish() == [1, 3]
    audited = []
    project.shop.task("audit")(lambda message: audited.append(message.payload["n"]))
    store_consumers()
    assert "Will run for: audit (3)." in run("outbox_replay", "--all", "--dry-run")
    done = REPLAY.apply(OutboxMessage.objects.all(), chunk=1)
    assert (done.changed, done.passed, done.partly) == (2, 1, 1)
    assert project.finish() == [1, 3]
    assert audited == [1, 2, 3]


def test_after_a_brokers_loss_it_gets_all_events_in_order(database, outbox_settings):
    backends = {
        "default": DATABASE_PUBLISHER,
        "broker": "django_outbox.publishers.locmem.LocMemPublisher",
    }
    outbox_settings(
        PUBLISHERS={alias: {"BACKEND": path} for alias, path in backends.items()},
        ROUTES=[("#", {"publisher": list(backends)})],
    )
    handled = []
    with isolated_registry():
        consumer("order.#", name="state")(lambda message: handled.append(message.payload["n"]))
        store_consumers()
        with transaction.atomic():
            rows = [enqueue("order.placed", {"n": n}, aggregate=("order", "7")) for n in (1, 2, 3)]
        Relay().drain()
        Delivery.objects.filter(message_id=rows[1].message_id, destination__name="state").delete()
        run("outbox_consume", "--once")
        locmem.outbox.clear()
        assert SKIP in run("outbox_replay", "--since", "1h")
        Relay().drain()
        run("outbox_consume", "--once")
    assert [each.payload["n"] for each in locmem.outbox] == [1, 2, 3]
    assert handled == [1, 3]


@pytest.mark.parametrize("origin", ["own"], indirect=True)
def test_a_replay_to_all_goes_before_an_event_that_no_relay_has_published(project):
    project.send(1, 2)
    project.deploy()
    first, second = OutboxMessage.objects.order_by("id")
    REPLAY.apply(OutboxMessage.objects.filter(pk=first.pk))
    with transaction.atomic():
        enqueue("order.placed", {"n": 3}, aggregate=("order", "7"))
    REPLAY.apply(OutboxMessage.objects.filter(pk=second.pk))
    assert project.finish() == [1, 2, 3]


@pytest.mark.parametrize("origin", ["own"], indirect=True)
def test_an_event_can_be_cancelled_while_it_is_moved(project, monkeypatch):
    project.send(1)
    project.deploy()
    second, _ = project.send(2, 3)
    renumber, requests = Lifecycle._renumber, []

    def renumber_during_request(*arguments):
        requests.append(Worker(cancel, second))
        sleep(0.3)  # Usually, the request now waits for the replay's locks.
        renumber(*arguments)

    monkeypatch.setattr(Lifecycle, "_renumber", renumber_during_request)
    replay_to_consumer(OutboxMessage.objects.exclude(message_id=second), "state")
    assert requests[0].result()
    assert project.finish() == [1, 3]
