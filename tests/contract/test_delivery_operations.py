"""Dead letters, replay, pruning and the removal of consumers with the database transport."""

import io
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command

from django_outbox.consumers import process_once
from django_outbox.consumers.registry import Mode
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.loading import messages_of
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.operations import prunable
from django_outbox.operations.dead_letters import deliveries as dead_deliveries
from django_outbox.operations.messages import changes
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, on_every_database]

archived = []


def archive(rows):
    archived.extend(row.message_id for row in rows)


@pytest.fixture(autouse=True)
def project(database, outbox_settings):
    outbox_settings(
        PUBLISHERS=PUBLISHERS, ROUTES=[("order.blocking", {}), ("#", {"on_dead": "pass"})]
    )
    with deployed(consumer("ledger"), consumer("mail")):
        yield


def run(*words):
    out = io.StringIO()
    call_command(*map(str, words), stdout=out, stderr=out)
    return out.getvalue()


def statuses(name):
    return list(to(name).values_list("status", flat=True))


def age_messages(days=10):
    # Pruning goes by this time, so equal times would leave its order to the database.
    for number, message in enumerate(OutboxMessage.objects.published().order_by("-id")):
        age = timedelta(days=days, seconds=number)
        OutboxMessage.objects.filter(pk=message.pk).update(published_at=DatabaseNow() - age)


# Dead letters.


def test_dead_deliveries_are_counted_by_reason_and_shown(monkeypatch):
    monkeypatch.setattr("django_outbox.operations.dead_letters.actions.PAGE", 2)
    messages = publish(*range(4), 4711)
    end(to("ledger")[:4], "dead", error="ValueError")
    end(to("ledger")[4:], "dead", error="KeyError")
    listed = run("outbox_dead_letters")
    assert "consumer:ledger: 5" in listed
    assert "4  order.placed  ValueError" in listed
    assert "1  order.placed  KeyError" in listed
    assert "consumer:mail" not in listed
    assert "4711" in run("outbox_dead_letters", "--id", messages[4].message_id)
    with pytest.raises(CommandError, match="consumer:ledger"):
        run("outbox_dead_letters", "--queue", "legder")


def test_only_the_selected_dead_deliveries_are_requeued_or_discarded(monkeypatch):
    monkeypatch.setattr(dead_deliveries, "CHUNK", 2)
    publish(1, 2, 3)
    publish(4, topic="order.paid")
    end(Delivery.objects.all(), "dead", days_ago=1, error="ValueError")
    run("outbox_dead_letters", "--requeue", "--since", "2h")
    run("outbox_dead_letters", "--requeue", "--error", "KeyError")
    run("outbox_dead_letters", "--requeue", "--queue", "ledger", "--topic", "*.placed")
    assert statuses("ledger") == ["pending", "pending", "pending", "dead"]
    assert to("ledger").first().attempts == 0
    run("outbox_dead_letters", "--discard", "--queue", "consumer:mail", "--all", "--reason", "old")
    assert {each.error_and_reason for each in to("mail").discarded()} == {
        "ValueError\ndiscarded: old"
    }
    assert to("mail").discarded().count() == 4
    assert "outbox_dead_letters --requeue" in run("outbox_requeue", "--all")


# Replay.


@pytest.mark.parametrize("how", ["forced", "to all", "in the outbox"])
def test_a_discarded_replay_leaves_the_message_handled(how):
    publish(1)
    [message], calls = messages_of(OutboxMessage.objects.all()), []
    process_once("ledger", message, calls.append)
    end(to("ledger"), "done")
    run("outbox_replay", "--all", *["--consumer=ledger", "--force"] * (how == "forced"))
    if how == "in the outbox":
        assert "Discarded 1 " in run("outbox_discard", "--all", "--status=pending")
    else:
        Relay().drain()
        run("outbox_discard", "--all", "--status=pending", "--consumer=ledger")
        assert statuses("ledger") == ["done"]
    assert OutboxMessage.objects.get().status == "published"
    process_once("ledger", message, calls.append)
    assert len(calls) == 1


def test_a_replay_delivers_again_in_the_original_order():
    first, second, third = publish(1, 2, 3, aggregate=("order", 1))
    end(Delivery.objects.all(), "done")
    end(to("mail")[2:], "dead")
    to("ledger").first().delete()  # Pruning has got this far.
    run("outbox_replay", "--all")
    Relay().drain()
    assert [(each.message_id, each.status) for each in to("ledger")] == [
        (first.message_id, "pending"),
        (second.message_id, "blocked"),
        (third.message_id, "blocked"),
    ]
    assert to("mail").open().count() == 3


def test_a_replay_to_one_consumer_does_not_affect_the_other_consumers():
    publish(1, 2)
    publish(3, topic="order.paid")
    end(Delivery.objects.all(), "done")
    with deployed(consumer("ledger"), consumer("new", "order.placed")):
        run("outbox_replay", "--all", "--consumer", "new", "--dry-run")
        assert statuses("new") == []
        run("outbox_replay", "--all", "--consumer", "new")
        run("outbox_replay", "--topic", "order.paid", "--new-consumer", "ledger")
        with pytest.raises(CommandError, match="'nwe'"):
            run("outbox_replay", "--all", "--consumer", "nwe")
    assert statuses("new") == ["pending", "pending"]
    assert statuses("ledger") == ["done", "done", "pending"]
    assert statuses("mail") == ["done"] * 3
    assert OutboxMessage.objects.published().count() == 3


@pytest.mark.parametrize(
    ("options", "again"),
    [({}, [1, 2]), ({"mode": Mode.SEEN}, [1, 2]), ({"drop_stale": True}, [2])],
)
def test_only_a_forced_replay_runs_the_handler_again(options, again):
    handled = []
    ledger = consumer("ledger", handler=lambda each: handled.append(each.payload["n"]), **options)

    def work():
        for message in messages_of(OutboxMessage.objects.order_by("id")):
            if to("ledger").open().filter(message_id=message.id).exists():
                process_once(ledger, message)
        end(to("ledger"), "done")

    with deployed(ledger):
        for number in (1, 2):
            publish(number, aggregate=("order", 1), sequence=number)
        work()
        run("outbox_replay", "--all", "--consumer", "ledger")
        work()
        assert handled == [1, 2]
        run("outbox_replay", "--all", "--consumer", "ledger", "--force")
        work()
    assert handled == [1, 2, *again]


# Pruning.


@pytest.mark.parametrize(
    "keys", [{}, {"RETENTION": {"published": 0}}, {"ARCHIVE": f"{__name__}.archive"}]
)
def test_a_message_is_pruned_only_after_its_deliveries(outbox_settings, keys):
    outbox_settings(**keys)
    archived.clear()
    waiting, dead, *done = publish(1, 2, 3, 4, 5)
    end(to("mail"), "done", days_ago=10)
    end(to("ledger")[1:2], "dead", days_ago=1000)
    end(to("ledger")[2:], "done", days_ago=10)
    age_messages()
    due, pruned = prune(dry_run=True), prune(chunk=2)
    assert (due.published, due.deliveries) == (pruned.published, pruned.deliveries) == (3, 7)
    assert statuses("mail") == ["done"]  # It shows that it is too late to cancel the first message.
    assert set(OutboxMessage.objects.all()) == {waiting, dead}
    assert statuses("ledger") == ["pending", "dead"]
    assert archived == ([str(each.message_id) for each in done] if "ARCHIVE" in keys else [])


def test_dead_deliveries_are_pruned_after_their_retention_which_unblocks_their_aggregate(
    outbox_settings,
):
    outbox_settings(RETENTION={"dead": timedelta(days=30)})
    _, second = publish(1, 2, topic="order.blocking", aggregate=("order", 1))
    end(to("ledger")[:1], "dead", days_ago=31)
    end(to("mail")[:1], "dead", days_ago=29)
    age_messages(40)
    assert prune().published == 0
    assert (statuses("ledger"), statuses("mail")) == (["pending"], ["dead", "blocked"])
    end(to("mail")[:1], "dead", days_ago=31)
    prune()
    assert OutboxMessage.objects.get() == second


def test_a_finished_delivery_is_not_pruned_while_its_message_is_pending():
    publish(1)
    end(Delivery.objects.all(), "done", days_ago=100)
    OutboxMessage.objects.update(status="pending", published_at=None)
    assert prune().deliveries == 0
    Relay().drain()
    assert (statuses("ledger"), prune().deliveries) == (["done"], 2)


def test_a_message_whose_deliveries_just_finished_is_pruned_if_the_retention_is_zero(
    outbox_settings,
):
    outbox_settings(RETENTION={"published": 0})
    publish(1)
    Delivery.objects.update(status="done", finished_at=DatabaseNow())
    wait_until(lambda: prune() and not OutboxMessage.objects.exists(), "the message is pruned")


def test_a_discarded_message_is_not_pruned_while_it_has_an_unfinished_delivery():
    publish(1)
    changes.REPLAY.apply(OutboxMessage.objects.all())
    changes.DISCARD.apply(OutboxMessage.objects.all())
    OutboxMessage.objects.update(available_at=DatabaseNow() - timedelta(days=100))
    assert prune().discarded == 0


def test_a_new_route_does_not_delete_a_message_that_has_deliveries(outbox_settings):
    publish(1)
    outbox_settings(
        PUBLISHERS={
            **PUBLISHERS,
            "b": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"},
        },
        ROUTES=[("#", {"publisher": "b"})],
        RETENTION={"published": 0},
    )
    changes.REPLAY.apply(OutboxMessage.objects.all())
    Relay().drain()
    publish(2)
    assert OutboxMessage.objects.get().payload == {"n": 1}


def test_an_app_can_have_its_own_rows_pruned(monkeypatch):
    monkeypatch.setattr(prunable, "expired_rows", {})
    prunable.register_expired("old", lambda alias: Destination.objects.using(alias).order_by("id"))
    assert prune().others["old"] == 2


# Stored consumers.


def test_a_consumer_is_removed_only_once_it_is_gone_from_the_code():
    publish(1, 2)
    with pytest.raises(CommandError, match="'mail'"):
        run("outbox_consumers", "--remove", "mail", "--delete-deliveries")
    with deployed(consumer("ledger")):
        publish(3)
        assert "consumer:mail  3 open" in run("outbox_consumers")
        with pytest.raises(CommandError, match="--delete-deliveries"):
            run("outbox_consumers", "--remove", "mail")
        run("outbox_consumers", "--remove", "mail", "--delete-deliveries", "--dry-run")
        assert to("mail").count() == 3
        run("outbox_consumers", "--remove", "mail", "--delete-deliveries")
        publish(4)
    assert Destination.objects.get().name == "ledger"
    assert Delivery.objects.count() == OutboxMessage.objects.count() == 4


def test_removing_a_pattern_keeps_its_deliveries():
    store_consumers([consumer("mail", "invoice.*")])
    publish(1, topic="invoice.issued")
    for pattern in ("order.#", "typo"):
        with pytest.raises(CommandError, match=pattern):
            run("outbox_consumers", "--remove", "mail", "--pattern", pattern)
    run("outbox_consumers", "--remove", "mail", "--pattern", "invoice.*")
    publish(2, topic="invoice.issued")
    assert statuses("mail") == ["pending"]
    assert Destination.objects.get(name="mail").patterns == ["order.#"]
