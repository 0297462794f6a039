"""outbox_consume on bad days: real processes, a real broker, a real database."""

from __future__ import annotations

import json
import re
import time
from contextlib import closing
from dataclasses import replace
from typing import Any

import pika
import pytest
from django.db import connection

from django_outbox.brokers.rabbitmq.connection import Connection
from django_outbox.brokers.rabbitmq.source import ConsumerOptions, RabbitMQSource, create_worker
from django_outbox.brokers.rabbitmq.subscription import Subscription
from django_outbox.consumers import Consumer
from django_outbox.consumers.crashes import PROCESS_ENDED
from django_outbox.messages.amqp import to_amqp
from django_outbox.messages.cloudevents import structured_text
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.transports.headers import POISON
from django_outbox.transports.sizes import OversizedMessage
from tests.support.databases import on_postgresql_and_mysql
from tests.support.journeys import consume
from tests.support.messages import received
from tests.support.plants import Plant, plant, reason_of
from tests.support.proxy import TcpProxy
from tests.support.rabbitmq import NO_ANSWER
from tests.support.threads import PATIENCE, Worker, wait_until
from tests.support.workers import Process, Workers, workers
from tests.testapp.models import Balance, LedgerEntry

__all__ = ["plant", "workers"]


def order(**payload: Any) -> Any:
    return received(body=json.dumps(payload))


def start(workers: Workers, plant: Plant, *arguments: str, **more: Any) -> Process:
    Balance.objects.get_or_create(account="sales")
    process = workers.outbox_consume(plant.outbox, "--queue", plant.queue, *arguments, **more)
    process.wait_for_line("Connected to RabbitMQ")
    return process


def booked(message: Any) -> int:
    return LedgerEntry.objects.filter(reference=str(message.id)).count()


@on_postgresql_and_mysql
def test_an_event_takes_effect_once_and_is_acknowledged(database, plant, workers):
    messages = [order(amount=n) for n in range(20)]
    last = order(amount=0)
    consumer = start(workers, plant)
    for message in [*messages, *messages, last]:
        plant.publish(message)
    workers.diary.wait_for("handled", last.id)
    assert consumer.stop() == 0
    assert plant.is_empty()
    assert LedgerEntry.objects.count() == ProcessedMessage.objects.count() == 21
    assert Balance.objects.get().amount == sum(range(20))


@pytest.mark.full
def test_it_hears_within_seconds_that_the_machine_of_the_database_is_gone(database, plant):
    """Or it would stand still for a quarter of an hour: what the system takes to give a line up."""
    known = []

    def look(message: Any) -> None:
        known.append(connection.connection.info.get_parameters()["tcp_user_timeout"])

    plant.publish(order())
    Worker(consume, plant, Consumer(name="looker", patterns=("#",), handler=look)).result()
    assert known == ["10000"]


@pytest.mark.full
def test_what_it_left_alone_for_another_prefetch_is_not_overtaken(plant):
    """Each ack makes the rest seem feasible again, while the next deliveries come behind those."""
    consumers = (Consumer(name="slow", patterns=("#",), handler=lambda message: None),)
    options = ConsumerOptions((plant.queue,), consumers, plant.topology, plant.connection, 10)
    messages = [order() for _ in range(10)]
    for message in messages:
        plant.publish(message)
    with closing(RabbitMQSource(options)) as source:
        [first], [second] = source.fetch(1, PATIENCE), source.fetch(1, PATIENCE)
        subscription = first.handle.subscription
        wait_until(lambda: subscription.unacked == 10, "all are handed over")
        source.record_duration(0.08 * 30 * 60, 1)
        source.keep_alive(idle=False)
        assert source.is_lost(second)
        source.ack(first)
        wait_until(lambda: subscription.unacked == 9, "one is acknowledged")
        source.keep_alive(idle=False)
        assert source.is_lost(second)
        [again] = source.fetch(1, PATIENCE)
        assert source.is_lost(second)
        assert not source.is_lost(again)
        assert source.decode(again).id == messages[1].id


def test_the_envelope_does_not_count_towards_the_size_limit(plant, outbox_settings):
    outbox_settings(MAX_MESSAGE_BYTES=1000)
    consumers = (Consumer(name="ledger", patterns=("#",), handler=lambda message: None),)
    options = ConsumerOptions((plant.queue,), consumers, plant.topology, plant.connection, 10)
    properties = pika.BasicProperties(content_type="application/cloudevents+json")
    for size in (1000, 1001):
        event = received(body=json.dumps("x" * (size - 2)))
        plant.send_to_queue(structured_text(event).encode(), properties)
    with closing(RabbitMQSource(options)) as source:
        [largest], [larger] = source.fetch(1, PATIENCE), source.fetch(1, PATIENCE)
        assert len(source.decode(largest).body) == 1000
        with pytest.raises(OversizedMessage):
            source.decode(larger)


@pytest.mark.full
def test_messages_that_are_read_together_are_handled_and_acknowledged_one_by_one(
    database, plant, monkeypatch
):
    """One that cannot be read is set aside in its turn, and a stop leaves the rest to the broker."""
    take = Subscription.take
    monkeypatch.setattr(Subscription, "take", lambda self, *_: take(self, 6, PATIENCE, PATIENCE))
    messages = [order(n=n) for n in range(5)]
    for message in [messages[0], received(body="{"), *messages[1:]]:
        plant.publish(message)
    seen = []
    looker = Consumer(name="looker", patterns=("#",), handler=lambda each: seen.append(each.id))
    Worker(lambda: consume(plant, looker, calls=3)).result()
    assert seen == [each.id for each in messages[:3]]
    plant.wait_for_dead(1)
    wait_until(lambda: plant.broker.count(plant.queue) == 2, "the rest is in the queue again")


def test_two_workers_get_the_same_message_and_it_is_handled_once(database, plant, workers):
    message = order(do="sleep", seconds=0.2)
    consumers = [start(workers, plant, "--prefetch", "1") for _ in range(2)]
    plant.publish(message)
    plant.publish(message)
    workers.diary.wait_for("handled", message.id)
    assert consumers[0].stop() == 0
    plant.publish(last := order())  # behind the copy, if nobody has come to that yet
    workers.diary.wait_for("handled", last.id)
    assert consumers[1].stop() == 0
    assert len(workers.diary.entries("handling", message.id)) == 1
    assert booked(message) == 1
    assert plant.is_empty()


@pytest.mark.full
def test_of_two_workers_the_second_handles_it_when_the_first_fails(database, plant, workers):
    message = order(do="raise", until=2)
    consumers = [start(workers, plant, "--prefetch", "1") for _ in range(2)]
    plant.publish(message)
    plant.publish(message)
    workers.diary.wait_for("handled", message.id)
    wait_until(plant.is_empty, "everything is acknowledged")
    for consumer in consumers:
        consumer.stop()
    assert booked(message) == 1
    assert plant.broker.count(plant.dead_letter_queue) == 0


def test_a_message_that_fails_comes_again_and_holds_nobody_back(database, plant, workers):
    failing, good = order(do="raise", until=3), order()
    plant.publish(failing)
    plant.publish(good)
    start(workers, plant)
    workers.diary.wait_for("handled", failing.id)
    attempts = [entry["attempt"] for entry in workers.diary.entries("handling", failing.id)]
    assert attempts == [1, 2, 3]
    order_of_events = [entry["id"] for entry in workers.diary.entries("handled")]
    assert order_of_events == [str(good.id), str(failing.id)]
    assert booked(failing) == 1


def test_what_is_given_up_is_dead_lettered_with_its_reason_and_nothing_of_the_error(
    database, plant, workers
):
    failing, rejected = order(do="raise", name="Lovelace"), order(do="reject")
    consumer = start(workers, plant)
    plant.publish(failing, correlation_id="chain-1", user_id="guest")
    plant.publish(rejected)
    dead = plant.dead_letters(at_least=2)
    by_id = {properties.message_id: (properties, body) for properties, body in dead}
    properties, body = by_id[str(failing.id)]
    assert reason_of(properties) == "ValueError, attempt 3 of 3"
    assert body == failing.body.encode()
    assert properties.type == "invoice.issued"
    assert properties.correlation_id == "chain-1"
    assert properties.headers["x-outbox-queue"] == plant.queue
    assert properties.headers["x-outbox-routing-key"] == "invoice.issued"
    assert properties.headers["x-outbox-exchange"] == plant.exchange
    assert "x-death" not in properties.headers
    assert reason_of(by_id[str(rejected.id)][0]) == "its account is closed"
    assert "Lovelace" not in consumer.text
    assert not LedgerEntry.objects.exists()
    assert not ProcessedMessage.objects.exists()


def test_details_of_an_error_are_logged_and_stay_out_of_the_headers(database, plant, workers):
    consumer = workers.outbox_consume(
        {**plant.outbox, "SHOW_ERROR_DETAILS": True}, "--queue", plant.queue
    )
    plant.publish(order(do="raise", name="Lovelace"))
    ((properties, _),) = plant.dead_letters(at_least=1)
    consumer.wait_for_line("ValueError: Lovelace")
    assert "Lovelace" not in str(properties.headers)


@pytest.mark.full
def test_a_topic_of_the_next_version_is_handled_once_that_is_deployed(database, plant, workers):
    """Its binding is there already, and so are its events, while the old version still receives."""
    new = order()
    patient = {**plant.outbox, "CONSUMERS": {"BACKOFF_BASE": 0.1, "MAX_ATTEMPTS": 1000}}
    old_version = workers.outbox_consume(
        patient, "--queue", plant.queue, "--consumers", "bench.one"
    )
    plant.publish(new)
    old_version.wait_for_line(f"its topic {new.topic!r}")
    start(workers, plant)
    assert old_version.stop() == 0
    workers.diary.wait_for("handled", new.id)
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
def test_what_no_version_takes_is_dead_lettered_in_the_end(database, plant, workers):
    start(workers, plant, "--consumers", "bench.one")
    plant.publish(order())
    [(properties, _)] = plant.dead_letters(at_least=1)
    assert re.search(f"{order().topic!r}.*no consumer.* 10 of 10$", reason_of(properties))


@pytest.mark.full
def test_a_wait_longer_than_the_longest_queue_goes_round_until_it_is_over(
    database, rabbitmq, workers
):
    plant = Plant(rabbitmq, RETRY_DELAYS=[60])
    try:
        waiting, other = order(), order()
        start(workers, plant)
        headers = {**to_amqp(waiting).headers, "x-outbox-still-to-wait": 100_000}
        plant.publish(waiting, headers={**headers, "x-outbox-attempts": 2})
        plant.publish(other)
        workers.diary.wait_for("handled", other.id)
        wait_until(lambda: rabbitmq.count(f"{plant.queue}.retry.60s"), "it waits")
        [(properties, _)] = rabbitmq.take(f"{plant.queue}.retry.60s")
        assert properties.message_id == str(waiting.id)
        assert properties.expiration == "60000"
        assert properties.headers["x-outbox-still-to-wait"] == 40_000
        assert properties.headers["x-outbox-attempts"] == 2
        assert not workers.diary.entries("handling", waiting.id)
    finally:
        plant.remove()


@pytest.mark.full
def test_what_a_handler_enqueues_carries_the_chain_on_and_names_its_cause(database, plant, workers):
    chained = replace(order(do="enqueue"), correlation_id="chain-1", causation_id="cause-1")
    first = order(do="enqueue")
    start(workers, plant)
    plant.publish(chained)
    plant.publish(first)
    wait_until(lambda: OutboxMessage.objects.count() == 2, "both handlers have committed")
    by_cause = dict(OutboxMessage.objects.values_list("causation_id", "correlation_id"))
    assert by_cause == {str(chained.id): "chain-1", str(first.id): str(first.id)}


def test_killed_between_handling_and_commit_it_runs_again(database, plant, workers):
    message = order(do="die", until=2)
    good = order()
    consumer = start(workers, plant)
    plant.publish(message)
    plant.publish(good)
    while not workers.diary.entries("handled", message.id):
        wait_until(
            lambda: not consumer.is_alive or workers.diary.entries("handled", message.id),
            "the consumer is killed or has done it",
        )
        if not consumer.is_alive:
            consumer.restart()
    workers.diary.wait_for("handled", good.id)
    assert consumer.stop() == 0
    assert booked(message) == booked(good) == 1


def test_killed_after_the_commit_and_before_the_ack_it_is_not_handled_again(
    database, plant, workers
):
    message = order(do="die after commit")
    consumer = start(workers, plant)
    plant.publish(message)
    workers.diary.wait_for("committed", message.id)
    wait_until(lambda: not consumer.is_alive, "the consumer is killed")
    # The broker notices a moment later that the connection is gone.
    wait_until(lambda: plant.broker.count(plant.queue) == 1, "it is back: it was not acknowledged")
    consumer.restart()
    wait_until(plant.is_empty, "the duplicate is acknowledged")
    assert consumer.stop() == 0
    assert len(workers.diary.entries("handling", message.id)) == 1
    assert booked(message) == 1


def test_what_kills_its_consumer_is_set_aside_and_its_neighbours_are_not(database, plant, workers):
    poison = order(do="die")
    neighbours = [order(amount=n) for n in range(30)]
    for message in [*neighbours[:3], poison, *neighbours[3:]]:
        plant.publish(message)
    Balance.objects.create(account="sales")
    consumer = workers.outbox_consume(plant.outbox, "--queue", plant.queue)
    consumer.restart_until(
        lambda: plant.broker.count(plant.dead_letter_queue) == 1 and plant.is_empty(),
        "the poison is set aside",
    )
    for neighbour in neighbours:
        workers.diary.wait_for("handled", neighbour.id)
    if not consumer.is_alive:
        consumer.restart()
    consumer.stop()
    [(properties, _)] = plant.dead_letters()
    assert properties.message_id == str(poison.id)
    assert reason_of(properties) == f"{PROCESS_ENDED.reason}, attempt 3 of 3"
    assert LedgerEntry.objects.count() == len(neighbours)
    assert ProcessedMessage.objects.count() == len(neighbours)


@pytest.mark.full
def test_a_poison_message_takes_no_earlier_acks_with_it(database, plant, monkeypatch):
    """Among them is that of the delivery whose copy it is: it would come back twice, and end as two letters."""
    monkeypatch.setattr("django_outbox.brokers.rabbitmq.subscription._GATHER", 3600)
    monkeypatch.setattr("django_outbox.brokers.rabbitmq.subscription._FLUSH_TIMEOUT", PATIENCE)
    done, poison = order(), order()

    def die(message: Any) -> None:
        if message.id == poison.id:
            Connection.close(worker.source._subscription)  # without the acks that are gathered

    consumers = (Consumer(name="mortal", patterns=("#",), handler=die),)
    worker = create_worker(
        ConsumerOptions((plant.queue,), consumers, plant.topology, plant.connection)
    )
    plant.publish(done)
    plant.publish(poison, headers={**to_amqp(poison).headers, POISON: 1})
    worker.run(max_messages=2)
    wait_until(lambda: plant.broker.count(plant.queue), "the poison is back")
    assert plant.broker.ids(plant.queue) == [poison.id]


@pytest.mark.usefixtures("no_forks")
def test_a_graceful_stop_finishes_the_message_at_work(database, plant, workers, tmp_path):
    gate = tmp_path / "gate"
    at_work, waiting = order(do="wait", file=str(gate)), order()
    consumer = start(workers, plant)
    plant.publish(at_work)
    plant.publish(waiting)
    workers.diary.wait_for("handling", at_work.id)
    consumer._process.terminate()
    gate.touch()
    assert consumer._process.wait(60) == 0
    assert [entry["id"] for entry in workers.diary.entries("handled")] == [str(at_work.id)]
    wait_until(lambda: plant.broker.count(plant.queue) == 1, "the other one is back")


@pytest.mark.full
def test_between_two_messages_it_says_that_it_lives(database, plant, workers, tmp_path):
    """Also where a consumer of batches has many fetched at a time, for the others as well."""
    alive, doors = tmp_path / "alive", [tmp_path / str(n) for n in range(3)]
    first, second, last = (order(do="wait", file=str(door)) for door in doors)
    for message in (first, second, *(order(do="sleep", seconds=0.1) for _ in range(15)), last):
        plant.publish(message)
    start(workers, plant, "--consumers", "ledger,bulk", "--liveness-file", str(alive))
    workers.diary.wait_for("handling", first.id)
    doors[0].touch()  # by now all the others are there, and are fetched together
    workers.diary.wait_for("handling", second.id)
    alive.unlink()
    doors[1].touch()
    workers.diary.wait_for("handling", last.id)
    assert alive.exists()
    doors[2].touch()


@pytest.mark.full
def test_heartbeats_are_served_while_a_handler_works(database, plant, workers, tmp_path):
    gate = tmp_path / "gate"
    message = order(do="wait", file=str(gate))
    plant.settings["HEARTBEAT"] = 3
    consumer = start(workers, plant)
    plant.publish(message)
    workers.diary.wait_for("handling", message.id)
    time.sleep(11)  # the promise is about time: the broker closes what is silent for three beats
    gate.touch()
    workers.diary.wait_for("handled", message.id)
    assert consumer.stop() == 0
    assert consumer.text.count("Connected to RabbitMQ") == 1
    assert plant.is_empty()


@pytest.mark.full
def test_the_connection_is_made_again_after_it_was_cut(database, plant, workers):
    with plant.broker.proxy() as proxy:
        plant.settings["URL"] = plant.broker.through(proxy)
        consumer = start(workers, plant)
        first, second, third = order(), order(), order()
        plant.publish(first)
        workers.diary.wait_for("handled", first.id)
        proxy.cut()
        plant.publish(second)
        workers.diary.wait_for("handled", second.id)
        proxy.refuse()
        plant.publish(third)
        consumer.wait_for_line("connection refused")
        proxy.accept()
        workers.diary.wait_for("handled", third.id)
        assert consumer.stop() == 0
    assert LedgerEntry.objects.count() == 3


@pytest.mark.full
def test_a_broker_that_falls_silent_is_an_outage_also_for_what_is_to_be_set_aside(
    database, plant, workers, tmp_path
):
    gate = tmp_path / "gate"
    message = order(do="wait and reject", file=str(gate))
    plant.publish(message)
    with plant.broker.proxy() as proxy:
        plant.settings |= {"URL": plant.broker.through(proxy), "STACK_TIMEOUT": 4}
        consumer = start(workers, plant)
        workers.diary.wait_for("handling", message.id)
        proxy.stall()
        gate.touch()
        said = f"dead-letter queue failed: 127.0.0.1:{proxy.port}: {NO_ANSWER}"
        wait_until(lambda: re.search(said, consumer.text), "it tells of the outage", every=0.05)
        proxy.flow()
        [(properties, _)] = plant.dead_letters(at_least=1)
        assert reason_of(properties) == "its account is closed"
        assert consumer.stop() == 0


def test_while_the_database_is_away_nothing_is_acknowledged_and_then_all_is_handled(
    database, plant, workers
):
    host, port = (
        database.connection.settings_dict["HOST"],
        database.connection.settings_dict["PORT"],
    )
    messages = [order(amount=1) for _ in range(30)]
    Balance.objects.create(account="sales")
    with TcpProxy(host or "127.0.0.1", int(port or 5432)) as proxy:
        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        consumer = start(workers, plant, database=through)
        plant.publish(messages[0])
        workers.diary.wait_for("handled", messages[0].id)
        proxy.refuse()
        for message in messages[1:]:
            plant.publish(message)
        consumer.wait_for_line("unreachable. Trying")
        assert plant.broker.count(plant.dead_letter_queue) == 0
        proxy.accept()
        for message in messages:
            workers.diary.wait_for("handled", message.id)
        assert consumer.stop() == 0
    assert LedgerEntry.objects.count() == Balance.objects.get().amount == 30
    assert plant.is_empty()
    assert plant.broker.count(plant.dead_letter_queue) == 0
    attempts = {entry["attempt"] for entry in workers.diary.entries("handling")}
    assert attempts == {1}


@pytest.mark.full
def test_it_says_what_it_does_where_the_project_configures_no_logging(database, plant, workers):
    consumer = start(workers, plant, CHILD_LOG="")
    plant.publish(order(do="reject"))
    consumer.wait_for_line("is dead-lettered: its account is closed")
    assert consumer.stop() == 0
    assert consumer.text.count("is dead-lettered") == 1


@pytest.mark.full
def test_a_missing_topology_is_said_at_once(database, rabbitmq, workers):
    queues = {"nobody.made.it": {"BINDINGS": ["#"], "NEEDS_ORDER": False}}
    outbox = {"TOPOLOGY": {"URL": rabbitmq.url, "EXCHANGE": "nobody.made.it", "QUEUES": queues}}
    consumer = workers.outbox_consume(outbox, "--queue", "nobody.made.it")
    wait_until(lambda: not consumer.is_alive, "the consumer has ended")
    assert "manage.py outbox_topology" in consumer.text
    assert "NOT_FOUND" in consumer.text


def hand_over_in_vain(plant: Plant, times: int = 2) -> None:
    """As consumers do that are stopped before they come to what they were given in advance."""
    for _ in range(times):
        subscription = Subscription(plant.connection, [plant.queue], prefetch=10)
        assert subscription.take(1, timeout=60)
        subscription.close()
        wait_until(lambda: plant.broker.count(plant.queue) == 1, "the message is back")


@pytest.mark.full
def test_a_message_that_was_never_begun_is_handled_however_few_attempts_it_has(
    database, plant, workers
):
    message = order(amount=5)
    plant.publish(message)
    hand_over_in_vain(plant)
    outbox = plant.outbox
    outbox["CONSUMERS"]["MAX_ATTEMPTS"] = 1
    Balance.objects.create(account="sales")
    workers.outbox_consume(outbox, "--queue", plant.queue)
    workers.diary.wait_for("handled", message.id)
    wait_until(plant.is_empty, "it is acknowledged")
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
def test_a_message_that_was_never_begun_may_be_postponed_without_being_charged(
    database, plant, workers
):
    message = order(do="postpone")
    plant.publish(message)
    hand_over_in_vain(plant)
    start(workers, plant)
    workers.diary.wait_for("handling", message.id, times=5)
    attempts = [entry["attempt"] for entry in workers.diary.entries("handling", message.id)]
    assert set(attempts) == {1}
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
def test_a_message_that_is_given_up_after_restarts_says_why(database, plant, workers):
    message = order(do="reject")
    plant.publish(message)
    hand_over_in_vain(plant)
    start(workers, plant)
    [(properties, _)] = plant.dead_letters(1)
    assert len(workers.diary.entries("handling", message.id)) == 1
    assert reason_of(properties) == "its account is closed"


@pytest.mark.full
def test_a_message_that_raises_between_restarts_is_set_aside_for_what_it_raised(
    database, plant, workers
):
    """Whichever consumer gets it for its last attempt."""
    message = order(do="raise")
    plant.publish(message)
    hand_over_in_vain(plant)
    for _ in range(2):
        start(workers, plant, "--prefetch", "1")
    [(properties, _)] = plant.dead_letters(1)
    assert reason_of(properties) == "ValueError, attempt 3 of 3"
    assert len(workers.diary.entries("handling", message.id)) == 3


@pytest.mark.full
def test_a_last_attempt_that_outlives_its_connection_takes_effect_and_is_not_dead_lettered(
    database, plant, workers, tmp_path
):
    gate = tmp_path / "gate"
    message = order(do="wait", file=str(gate))
    plant.publish(message, headers={**to_amqp(message).headers, "x-outbox-attempts": 2})
    hand_over_in_vain(plant)
    with plant.broker.proxy() as proxy:
        plant.settings["URL"] = plant.broker.through(proxy)
        start(workers, plant)
        workers.diary.wait_for("handling", message.id)
        plant.settings["URL"] = plant.broker.url
        second = start(workers, plant)
        proxy.refuse()
        second.wait_for_line("still be processing")
        gate.touch()
        workers.diary.wait_for("handled", message.id)
        wait_until(plant.is_empty, "it is acknowledged")
    assert booked(message) == 1
    assert dead(plant) == 0


@pytest.mark.full
def test_messages_that_wait_behind_slow_ones_are_handled_and_not_dead_lettered(
    database, rabbitmq_node, workers
):
    """Handed over in advance, they would be taken back again and again until their delivery limit."""
    plant = Plant(rabbitmq_node.broker, DELIVERY_LIMIT=3)
    outbox = plant.outbox
    outbox["CONSUMERS"]["CONSUMER_TIMEOUT"] = 4
    messages = [order(do="sleep", seconds=1) for _ in range(24)]
    for message in messages:
        plant.publish(message)
    Balance.objects.create(account="sales")
    with rabbitmq_node.consumer_timeout(4):
        consumer = workers.outbox_consume(outbox, "--queue", plant.queue, "--consumers", "ledger")
        wait_until(
            lambda: LedgerEntry.objects.count() + dead(plant) >= len(messages),
            "each of them has an outcome",
            every=0.2,
        )
        assert dead(plant) == 0
        assert consumer.stop() == 0
    assert consumer.text.count("prefetch limit") == 1
    plant.remove()


def dead(plant: Plant) -> int:
    return plant.broker.count(plant.dead_letter_queue)


@pytest.mark.full
def test_a_handler_that_takes_longer_than_the_broker_waits_is_named(database, plant, workers):
    outbox = plant.outbox
    outbox["CONSUMERS"]["CONSUMER_TIMEOUT"] = 0.1
    plant.publish(order(do="sleep", seconds=0.2))
    Balance.objects.create(account="sales")
    consumer = workers.outbox_consume(outbox, "--queue", plant.queue)
    consumer.wait_for_line("call. RabbitMQ waits 0.1 s")


@pytest.mark.full
def test_no_pause_in_an_outage_is_longer_than_the_setting_says(database, plant, workers):
    plant.settings["URL"] = "amqp://127.0.0.1:1"
    outbox = {**plant.outbox, "BREAKER_CAP": 0.05}
    consumer = workers.outbox_consume(outbox, "--queue", plant.queue, CHILD_LOG="DEBUG")

    def pauses() -> list[str]:
        return re.findall(r"Connecting again in ([\d.]+) s", consumer.text)

    wait_until(lambda: len(pauses()) >= 10, "it has tried ten times")
    assert set(pauses()) <= {"0.0", "0.1"}
