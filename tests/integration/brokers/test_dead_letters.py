"""outbox_dead_letters on a real RabbitMQ: what people see of dead letters, and what they do with them."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from io import StringIO
from typing import Any
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID, uuid4

import pika
import pytest
from django.core.management import CommandError, call_command

from django_outbox import Message
from django_outbox.brokers.rabbitmq.management import read_delivery_limit
from django_outbox.consumers import Consumer
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.event_types import event_type
from django_outbox.exceptions import RejectMessage
from django_outbox.operations.dead_letters.brokers import dead_letters
from django_outbox.publishers.broker import BrokerUnavailable
from django_outbox.transports.dead_letters import Decision
from tests.support.dead_letters import give_up
from tests.support.journeys import consume
from tests.support.plants import Plant
from tests.support.publishing import make_message, make_messages
from tests.support.rabbitmq import Broker
from tests.support.registries import forget_event_type
from tests.support.threads import elsewhere, wait_until

pytestmark = pytest.mark.slow


Settings = Callable[..., None]


@pytest.fixture(params=["quorum", "classic"])
def plant(
    request: pytest.FixtureRequest, rabbitmq: Broker, outbox_settings: Settings
) -> Iterator[Plant]:
    made = Plant(rabbitmq, TYPE=request.param)
    outbox_settings(**made.outbox)
    yield made
    made.remove()


quorum = pytest.mark.parametrize("plant", ["quorum"], indirect=True)


def run(*arguments: str) -> str:
    out = StringIO()
    call_command("outbox_dead_letters", *arguments, stdout=out)
    return out.getvalue()


def refusal(*arguments: str) -> str:
    with pytest.raises(CommandError) as raised:
        run(*arguments)
    return str(raised.value)


def ids(letters: list[tuple[Any, bytes]]) -> list[UUID]:
    return [UUID(properties.message_id) for properties, _ in letters]


def test_letters_are_listed_by_topic_and_reason_and_stay_in_their_order(plant):
    issued, paid = make_messages(5), make_message(topic="invoice.paid")
    give_up(plant, *issued)
    give_up(plant, paid, reason="no such account")
    text = run()
    assert f"{plant.dead_letter_queue}: 6 messages" in text
    assert "5  invoice.issued  ValueError" in text
    assert "1  invoice.paid  no such account" in text
    assert str(issued[0].id) in text
    assert "and 2 more" in text
    assert str(issued[4].id) in run("-v", "2")
    assert ids(plant.dead_letters(6)) == [each.id for each in [*issued, paid]]


@quorum
def test_a_reason_forges_no_line_and_controls_no_terminal(plant):
    message = make_message()
    give_up(plant, message, reason="x\nFORGED\x1b[2J\u202e")
    for text in (run(), run("--id", str(message.id))):
        assert r"x\nFORGED\u001b[2J\u202e" in text


def test_however_often_people_look_no_letter_is_lost(plant):
    give_up(plant, *make_messages(3))
    for _ in range(25):  # more often than the default limit of RabbitMQ 4 allows
        assert "3 messages" in run()
    assert len(plant.dead_letters(3)) == 3


@quorum
@pytest.mark.parametrize("arguments", [{}, {"x-max-length": 1000}])
def test_a_queue_that_counts_looks_is_left_alone(plant, arguments):
    """Seen on RabbitMQ 3.10: the sixth look at a queue with a limit of five found it empty."""
    other = f"{plant.queue}.other"
    arguments |= {"x-queue-type": "quorum", "x-delivery-limit": 5}
    plant.broker.channel.queue_declare(other, durable=True, arguments=arguments)
    plant.send_to_queue(b"{}", pika.BasicProperties(delivery_mode=2), other)
    wait_until(lambda: plant.broker.count(other), "it is there")
    for _ in range(8):
        assert "limit of 5" in refusal("--queue", other)
        assert "limit of 5" in refusal("--queue", other, "--requeue", "--all")
    assert plant.broker.count(other) == 1
    plant.broker.channel.queue_delete(other)


def test_a_policy_s_delivery_limit_is_seen_through_the_management_api(
    rabbitmq_node, outbox_settings
):
    plant = Plant(rabbitmq_node.broker)
    address = f"http://127.0.0.1:{rabbitmq_node.management_port}"
    outbox_settings(TOPOLOGY={**plant.settings, "MANAGEMENT_URL": address})
    give_up(plant, make_message())
    assert "1 message" in run()
    name, pattern = plant.queue, f"^{plant.queue}"
    rabbitmq_node.control("set_policy", name, pattern, '{"delivery-limit": 7}')
    try:
        # The API knows it some seconds later.
        known = partial(read_delivery_limit, address, plant.connection, plant.dead_letter_queue)
        wait_until(known, "the policy is known", every=0.5)
        assert "limit of 7" in refusal()
        assert plant.broker.count(plant.dead_letter_queue) == 1
    finally:
        rabbitmq_node.control("clear_policy", name)
        plant.remove()


@pytest.mark.thorough
def test_a_policy_s_delivery_limit_drops_nothing_without_the_management_api(
    rabbitmq_node, outbox_settings
):
    name = f"limited-{uuid4().hex[:8]}"
    rabbitmq_node.control("set_policy", name, r"^work\..*\.dead$", '{"delivery-limit": 1}')
    plant = Plant(rabbitmq_node.broker)
    try:
        outbox_settings(**plant.outbox)
        messages = make_messages(3)
        give_up(plant, *messages)
        for _ in range(5):
            assert "3 messages" in run()
        assert ids(plant.dead_letters(3)) == [each.id for each in messages]
    finally:
        rabbitmq_node.control("clear_policy", name)
        plant.remove()


@quorum
def test_copies_keep_the_order_and_what_rabbitmq_has_recorded(plant):
    rejected, *others = messages = make_messages(130)
    plant.publish(rejected)
    channel = plant.broker.channel
    wait_until(lambda: plant.broker.count(plant.queue), "it is there")
    channel.basic_reject(channel.basic_get(plant.queue)[0].delivery_tag, requeue=False)
    plant.wait_for_dead(1)
    give_up(plant, *others)
    plant.wait_for_dead(130)
    seen = []

    def note(letter):
        seen.append((letter.id, letter.topic, letter.reason, letter.queue, letter.given_up_at))
        return Decision.KEEP

    for _ in range(4):
        assert dead_letters().visit(plant.dead_letter_queue, note, most=2).total == 130
    assert seen == seen[:2] * 4
    run("--requeue", "--id", str(rejected.id))
    [(properties, _)] = plant.broker.take(plant.queue)
    assert properties.headers["x-outbox-routing-key"] == rejected.topic
    assert sorted(ids(plant.dead_letters(129))) == sorted(each.id for each in messages[1:])


@quorum
def test_a_quorum_queue_without_a_limit_of_its_own_has_one_from_rabbitmq_4_on(plant):
    """Seen on 4.3: a letter that came with the count of its work queue was gone after one look."""
    work, dead = f"{plant.queue}.work", f"{plant.queue}.work.dead"
    channel = plant.broker.channel
    channel.queue_declare(dead, durable=True, arguments={"x-queue-type": "quorum"})
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 22, **route}
    channel.queue_declare(work, durable=True, arguments=arguments)
    plant.send_to_queue(b"{}", pika.BasicProperties(delivery_mode=2), work)

    def reject() -> bool:
        method, _, _ = channel.basic_get(work)
        if method:
            channel.basic_reject(method.delivery_tag, requeue=True)
        return plant.broker.count(dead) == 1

    wait_until(reject, "it was delivered too often")
    version = str(channel.connection._impl.server_properties["version"])
    for _ in range(3):
        if version.startswith("3."):
            assert "delivered too often" in run("--queue", dead)
        else:
            assert "limit of 20" in refusal("--queue", dead)
    assert plant.broker.count(dead) == 1
    channel.queue_delete(work)
    channel.queue_delete(dead)


@pytest.mark.django_db(transaction=True)
def test_what_is_requeued_is_handled_as_if_for_the_first_time(plant):
    bad = make_message()
    handled: list[Message] = []

    def refuse(message: Message) -> None:
        raise RejectMessage("no such account")

    plant.publish(bad)
    consume(plant, Consumer(name="ledger", patterns=("#",), handler=refuse))
    plant.wait_for_dead(1)
    assert "1  invoice.issued  no such account" in run()
    assert "Requeued 1 message" in run("--requeue", "--error", "account")
    consume(plant, Consumer(name="ledger", patterns=("#",), handler=handled.append))
    assert [(each.id, each.attempt, each.topic) for each in handled] == [
        (bad.id, 1, "invoice.issued")
    ]
    assert plant.dead_letters() == []
    assert plant.is_empty()


def test_only_what_the_filters_choose_is_changed(plant):
    old, new, paid = make_message(), make_message(), make_message(topic="invoice.paid")
    give_up(plant, old, paid, **{"x-outbox-dead-at": "2026-12-01T08:00:00+00:00"})
    give_up(plant, new, **{"x-outbox-dead-at": "2026-12-05T08:00:00+00:00"})
    assert "--all" in refusal("--requeue")
    assert "--reason" in refusal("--discard", "--all")
    assert "Discarded 1 message" in run(
        "--discard", "--topic", "*.issued", "--since", "2026-12-04", "--reason", "OPS-118"
    )
    assert "Requeued 1 message" in run("--requeue", "--id", str(paid.id))
    assert ids(plant.dead_letters(1)) == [old.id]
    assert plant.broker.ids(plant.queue) == [paid.id]
    assert "No dead letters" in run()


def test_what_is_discarded_is_logged_with_the_reason(plant, caplog):
    message = make_message()
    give_up(plant, message)
    with caplog.at_level("INFO", "django_outbox.operations"):
        run("--discard", "--id", str(message.id), "--reason", "merged into 43")
    (record,) = (r for r in caplog.records if getattr(r, "event", "") == "dead_letter_action")
    found = (record.action, record.message_id, record.reason)
    assert found == ("discard", str(message.id), "merged into 43")


def test_a_letter_whose_queue_is_gone_stays_and_the_person_is_told(plant):
    messages = make_messages(2)
    give_up(plant, *messages)
    plant.broker.channel.queue_delete(plant.queue)
    told = refusal("--requeue", "--all")
    assert told.startswith("2 messages")
    assert "NO_ROUTE" in told
    assert ids(plant.dead_letters(2)) == [each.id for each in messages]


def test_one_letter_is_shown_with_its_personal_members_masked(plant):
    schema = {"properties": {"name": {"type": "string", "x-gdpr-sensitive": True}}}
    event_type("person.seen")(type("PersonSeen", (), {"schema": schema}))
    message = make_message(topic="person.seen", body='{"name": "Friederike", "number": 17}')
    give_up(plant, message, make_message())
    try:
        text = run("--id", str(message.id))
    finally:
        forget_event_type("person.seen", 1)
    assert "because   ValueError" in text
    assert '"number": 17' in text
    assert "Friederike" not in text
    assert text.count("  died  ") == 1


def test_the_arguments_of_a_django_task_are_not_shown(plant):
    body = '{"task": "people.tasks.greet", "arguments": {"args": ["Friederike"], "kwargs": {}}}'
    message = make_message(topic="django-task.default.people.tasks.greet", body=body)
    give_up(plant, message)
    text = run("--id", str(message.id))
    assert '"task": "people.tasks.greet"' in text
    assert "Friederike" not in text


def test_what_is_no_event_is_listed_and_its_content_not_shown(plant):
    plant.send_to_queue(b"Friederike \xff", pika.BasicProperties(), plant.dead_letter_queue)
    plant.wait_for_dead(1)
    text = run("-v", "2")
    assert "no reason" in text
    letter = text.splitlines()[2].split()[0]
    assert "Friederike" not in run("--id", letter)
    assert "not shown" in run("--id", letter)


def test_a_task_that_celery_gave_up_is_shown_and_has_all_its_attempts_again(plant):
    message = make_message(17)
    notes = {"x-outbox-reason": "ValueError", "x-outbox-queue": plant.queue, "retries": 9}
    plant.call(message, "ledger.book", plant.dead_letter_queue, **notes)
    plant.wait_for_dead(1)
    assert "1  invoice.issued  ledger.book: ValueError" in run()
    assert '"number": 17' in run("--id", str(message.id))
    run("--requeue", "--all")
    ((properties, body),) = plant.broker.take(plant.queue)
    assert (properties.headers["task"], properties.headers["retries"]) == ("ledger.book", 0)
    assert not [name for name in properties.headers if name.startswith("x-outbox-reason")]
    assert json.loads(body)[0][0]["id"] == str(message.id)


def test_letters_of_a_queue_that_others_declared_go_back_to_where_rabbitmq_took_them_from(plant):
    """As Celery's own queues are, with a dead-letter exchange by a policy or an argument."""
    work, dead = f"{plant.queue}.celery", f"{plant.queue}.celery.failed"
    channel = plant.broker.channel
    channel.queue_declare(dead, durable=True)
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    channel.queue_declare(work, durable=True, arguments=route)
    headers = {"task": "reports.build", "id": str(uuid4()), "retries": 3}
    plant.send_to_queue(b"[[1], {}, {}]", pika.BasicProperties(headers=headers), work)
    wait_until(lambda: plant.broker.count(work), "it is there")
    channel.basic_reject(channel.basic_get(work)[0].delivery_tag, requeue=False)
    wait_until(lambda: plant.broker.count(dead), "it is set aside")
    assert "1  reports.build  rejected" in run("--queue", dead)
    assert "Requeued 1 message" in run("--queue", dead, "--requeue", "--all")
    ((properties, body),) = plant.broker.take(work)
    assert (properties.headers["id"], body) == (headers["id"], b"[[1], {}, {}]")
    channel.queue_delete(work)
    channel.queue_delete(dead)


@pytest.mark.skipif(shutil.which("rabbitmqctl") is None, reason="makes a user with rabbitmqctl")
@pytest.mark.thorough
def test_a_missing_permission_is_told_and_nothing_is_touched(plant, outbox_settings):
    parts = urlsplit(plant.broker.url)
    user, vhost = f"outbox_{uuid4().hex[:8]}", parts.path[1:]
    netloc = f"{user}:pass-word@{parts.netloc.rpartition('@')[2]}"
    url = urlunsplit(parts._replace(netloc=netloc))
    give_up(plant, make_message())

    def control(*arguments: str) -> None:
        subprocess.run(["rabbitmqctl", "-q", *arguments], check=True, timeout=60)

    control("add_user", user, "pass-word")
    try:
        outbox_settings(TOPOLOGY={**plant.settings, "URL": url})
        for configure, write, read, told in (
            ("", ".*", ".*", "to configure and to read"),
            (".*", ".*", "", "ACCESS_REFUSED"),
            (".*", "", ".*", "could not be requeued"),
        ):
            control("set_permissions", "-p", vhost, user, configure, write, read)
            assert told in refusal("--requeue", "--all")
    finally:
        control("delete_user", user)
    assert len(plant.dead_letters(1)) == 1


def test_two_people_who_look_at_the_same_time_both_see_every_letter(plant):
    give_up(plant, *make_messages(150))
    looks = [elsewhere(run) for _ in range(4)]
    for look in looks:
        assert "150 messages" in look.result(60)
    assert len(plant.dead_letters(150)) == 150


def test_who_waits_too_long_for_another_visit_is_told(plant, monkeypatch):
    monkeypatch.setattr("django_outbox.brokers.rabbitmq.dead_letters._PATIENCE", 0.2)
    give_up(plant, make_message())
    told = []

    def decide(letter: Any) -> Decision:
        told.append(refusal())
        return Decision.KEEP

    dead_letters().visit(plant.dead_letter_queue, decide)
    assert "Another process" in told[0]


def test_a_broker_that_goes_away_amid_a_requeue_loses_nothing(plant, outbox_settings):
    messages = make_messages(300)
    give_up(plant, *messages)
    with plant.broker.proxy() as proxy:
        outbox_settings(TOPOLOGY={**plant.settings, "URL": plant.broker.through(proxy)})
        seen = 0

        def decide(letter: Any) -> Decision:
            nonlocal seen
            seen += 1
            if seen == 150:
                proxy.cut()
            return Decision.REQUEUE

        visit = dead_letters().visit(plant.dead_letter_queue, decide)
        assert visit.interruption
        proxy.refuse()
        with pytest.raises(BrokerUnavailable):
            dead_letters().visit(plant.dead_letter_queue, decide)
    outbox_settings(TOPOLOGY=plant.settings)
    there: set[UUID] = set()

    def are_all_there() -> bool:
        there.update(plant.broker.ids(plant.queue), ids(plant.dead_letters()))
        return len(there) >= len(messages)

    wait_until(are_all_there, "the broker has all of them back")
    assert there == {each.id for each in messages}


def test_of_a_long_queue_the_first_thousand_and_the_number_are_shown(plant):
    messages = make_messages(1_050)
    give_up(plant, *messages)
    assert "1,000 messages among the first 1,000 of 1,050" in run()
    last = str(messages[-1].id)
    assert "Requeued 1 message" in run("--requeue", "--id", last)
    assert plant.broker.ids(plant.queue) == [messages[-1].id]
    assert plant.broker.count(plant.dead_letter_queue) == 1_049


@quorum
def test_stats_and_metrics_count_them_and_live_without_a_broker(database, plant, outbox_settings):
    def scraped() -> dict[str, float]:
        families = {family.name: family for family in OutboxCollector(max_age=0).collect()}
        samples = families["django_outbox_dead_letters"].samples
        return {sample.labels["queue"]: sample.value for sample in samples}

    def stats(*arguments: str) -> str:
        out = StringIO()
        call_command("outbox_stats", *arguments, stdout=out)
        return out.getvalue()

    give_up(plant, *make_messages(2))
    queue = plant.dead_letter_queue
    assert "2 dead letters" in " ".join(stats().split())
    assert json.loads(stats("--json"))["dead_letters"] == {queue: 2}
    assert scraped() == {queue: 2}
    outbox_settings(TOPOLOGY={**plant.settings, "URL": "amqp://guest:guest@127.0.0.1:1/"})
    assert "unknown" in stats("-v", "2")
    assert scraped() == {}
