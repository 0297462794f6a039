"""``--task`` selects the same work in every command, and wherever dead letters are kept."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, Pause
from tests.support.celery_messages import call_of, send
from tests.support.celery_shop import shop
from tests.support.databases import on_postgresql_and_mysql
from tests.support.dead_letters import dead, give_up, move, plant
from tests.support.durable_shop import durable
from tests.support.publishing import make_message

pytestmark = pytest.mark.slow

__all__ = ["durable", "plant", "shop"]


def run(line, **keywords):
    output = StringIO()
    call_command(*line.split(), stdout=output, stderr=output, **keywords)
    return output.getvalue()


def dead_consumers():
    return set(Delivery.objects.dead().values_list("destination__name", flat=True))


def paused():
    return set(Pause.objects.values_list("name", flat=True))


@pytest.fixture
def failed(durable):
    """Let two consumer tasks fail on one event, and a durable task on its call."""

    def fail(message):
        raise RejectMessage("no")

    durable.task("shop.book", ConsumerTask, topics=["sale.made"], consumer_name="books")(fail)
    durable.task("shop.ship", ConsumerTask, topics=["sale.made"])(fail)
    store_consumers()
    with transaction.atomic():
        enqueue("sale.made", {})
        durable.task("shop.pay")(lambda: 1 / 0).delay()
    durable.later()
    assert dead_consumers() == {"books", "shop.ship", "celery-tasks"}


@pytest.mark.parametrize(
    "command", ["outbox_dead_letters --requeue", "outbox_requeue", "outbox_discard"]
)
def test_a_consumer_tasks_dead_deliveries_are_selected(failed, command):
    assert " 1 message " in run(f"{command} --task shop.book --dry-run")
    assert " 1 message " in run(f"{command} --task shop.book")
    assert dead_consumers() == {"shop.ship", "celery-tasks"}
    run(f"{command} --task shop.ship --task shop.pay")
    assert dead_consumers() == set()


def test_a_deleted_consumer_tasks_dead_deliveries_are_selected(failed, durable):
    durable.app.tasks.unregister("shop.ship")
    run("outbox_discard", task="shop.ship")
    assert dead_consumers() == {"books", "celery-tasks"}


@pytest.mark.parametrize(
    "command",
    [
        "outbox_discard",
        "outbox_requeue",
        "outbox_replay",
        "outbox_dead_letters --discard --reason x",
    ],
)
def test_task_cannot_be_combined_with_topic(failed, command):
    with pytest.raises(CommandError, match="--task cannot be combined with --topic"):
        run(f"{command} --task shop.book --topic sale.*")
    assert dead_consumers() == {"books", "shop.ship", "celery-tasks"}


@pytest.mark.parametrize(
    "command", ["outbox_discard --consumer", "outbox_dead_letters --discard --reason x --queue"]
)
def test_a_topic_narrows_the_dead_letters_of_one_consumer(failed, command):
    run(f"{command} books --topic refund.*")
    assert "books" in dead_consumers()
    run(f"{command} books --topic sale.*")
    assert dead_consumers() == {"shop.ship", "celery-tasks"}


def test_every_named_task_is_paused_and_resumed(failed):
    run("outbox_pause --task shop.pay --task shop.book --reason prices")
    assert paused() == {"durable-task.shop.pay", "books"}
    assert run("outbox_resume --task shop.pay --task shop.book").count("Resumed") == 2
    assert "Nothing is paused" in run("outbox_pause")


def test_nothing_is_paused_if_one_name_is_refused(failed):
    with pytest.raises(CommandError, match="boks"):
        run("outbox_pause --consumer shop.ship --consumer boks --reason prices")
    assert paused() == set()


@on_postgresql_and_mysql
@pytest.mark.parametrize("is_moved", [False, True])
def test_a_tasks_dead_letters_are_selected_on_the_broker_and_in_the_table(plant, is_moved):
    event, namesake = make_message(), make_message(topic="shop.book")
    tasks = ("shop.book", "shop.book_again", "shop.Book", "shop_book")
    calls = [call_of(message, task) for message in (event, namesake) for task in tasks]
    send(plant.settings["URL"], plant.dead_letter_queue, *calls)
    plant.wait_for_dead(8)
    if is_moved:
        move(plant)
    discard = "outbox_dead_letters --discard --reason done"
    assert "Would discard 2 " in run(f"{discard} --task shop_book --dry-run")
    assert "Discarded 2 " in run(f"{discard} --task shop.book")
    assert "Discarded 6 " in run(discard, task=tasks[1:])


def test_a_reworded_reason_does_not_change_a_dead_letters_task(plant):
    calls = [call_of(make_message(), task) for task in ("shop.book", "shop.book", "shop.ship")]
    send(plant.settings["URL"], plant.dead_letter_queue, *calls)
    plant.wait_for_dead(3)
    move(plant)
    dead.update(reason="shop.ship: in other words")
    assert "Discarded 1 " in run("outbox_dead_letters --discard --reason done --task shop.ship")
    assert "Discarded 2 " in run("outbox_dead_letters --discard --reason done --task shop.book")


def test_dead_letters_that_name_no_task_get_a_hint(plant):
    give_up(plant, make_message())
    assert "--queue" in run("outbox_dead_letters --task shop.book")


def test_the_id_of_an_aggregate_does_not_select_a_brokers_whole_queue(plant):
    give_up(plant, make_message())
    with pytest.raises(CommandError, match="--aggregate"):
        run("outbox_dead_letters --discard --reason done --aggregate :42")
