"""Dead letters are moved from a real RabbitMQ to the table, and managed there."""

import json
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pika
import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError

from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.databases.clock import DatabaseNow
from django_outbox.encryption import rotation
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import StillInUse
from django_outbox.encryption.jwe import (
    exported_jwk,
    member_binding,
    open_member,
    seal_member,
    wrap,
)
from django_outbox.models import StoredDeadLetter
from django_outbox.operations.dead_letters import mover as dead_letter_mover
from django_outbox.operations.dead_letters import table as dead_letter_table
from django_outbox.operations.dead_letters.content import raw_in
from django_outbox.operations.dead_letters.mover import moving_in_background
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.dead_letters.table_queue import TableQueue
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.personal_data.answer_reencryption import DeadLetterSource
from django_outbox.operations.prune import prune
from django_outbox.runtime.stop import StopFlag
from django_outbox.transports.dead_letters import Decision
from tests.integration.encryption.conftest import entry, rings
from tests.support.databases import on_every_database_and_mongodb
from tests.support.dead_letters import IN_TABLE, give_up, move, plant, wait_for
from tests.support.publishing import make_message, make_messages
from tests.support.stored_deliveries import consumer, deployed
from tests.support.threads import wait_until

__all__ = ["plant", "rings"]

pytestmark = pytest.mark.slow


rows = StoredDeadLetter.objects.order_by("id")


def run(*arguments):
    out = StringIO()
    call_command("outbox_dead_letters", *arguments, stdout=out, stderr=StringIO())
    return out.getvalue()


def statuses():
    return list(rows.values_list("status", flat=True))


@on_every_database_and_mongodb
def test_letters_are_moved_searched_counted_requeued_discarded_and_pruned(plant, monkeypatch):
    monkeypatch.setattr(dead_letter_table, "STEP", 2)
    monkeypatch.setattr("django_outbox.operations.dead_letters.actions.PAGE", 2)
    queue, issued = plant.dead_letter_queue, make_messages(3)
    paid = make_message(topic="invoice.paid", body='{"n": 4711}')
    give_up(plant, *issued, **{"x-outbox-cause": "missing_key"})
    give_up(plant, paid, reason="no such account \0\U0001f600", **{"x-outbox-cause": "raised"})
    run("--move")
    wait_for(plant, queue, 0)

    table = DeadLetterTable("default")
    found = table.find(queue, Selection())
    assert found.causes == (("missing_key", 3), ("raised", 1))
    assert [(each.topic, each.number) for each in found.groups] == [
        ("invoice.issued", 3),
        ("invoice.paid", 1),
    ]
    second = table.find(queue, Selection(after=found.next_after))
    assert [each.id for each in found.letters + second.letters] == [m.id for m in [*issued, paid]]
    for selection in (Selection(error="ACCOUNT"), Selection(topics=("*.paid",))):
        assert [each.id for each in table.find(queue, selection).letters] == [paid.id]
    assert "4711" in run("--queue", plant.queue, "--id", str(paid.id))
    stats = collect_status()
    assert stats.dead_letters == {queue: 4}
    assert [(row.dead.number, row.dead_cause) for row in stats.flow] == [(4, "missing_key")]
    assert ("dead_letters", queue) in [(each.code, each.subject) for each in diagnose(stats)]

    run("--requeue", "--cause", "missing_key")
    wait_for(plant, plant.queue, 3)
    _, properties, body = plant.broker.channel.basic_get(plant.queue, auto_ack=True)
    assert (properties.message_id, body) == (str(issued[0].id), issued[0].body.encode())
    assert "x-outbox-attempts" not in properties.headers
    assert statuses() == ["requeued"] * 3 + ["dead"]
    assert [(name, row.status) for name, row in table.of_messages([paid.id])] == [(queue, "dead")]
    rows.update(changed_at=DatabaseNow() - timedelta(days=400))
    prune()
    assert statuses() == ["dead"]
    run("--discard", "--all", "--reason", "merged")
    assert list(rows.values_list("status", "content")) == [("discarded", None)]
    assert collect_status().dead_letters == {queue: 0}


@pytest.mark.parametrize("plant", ["quorum"], indirect=True)
def test_a_redelivery_adds_no_row_and_does_not_undo_a_discard(plant, monkeypatch):
    first, second = make_messages(2)
    give_up(plant, first, second)
    with monkeypatch.context() as patch:
        patch.setattr(AmqpDelivery, "ack", lambda self: None)  # The process ends after the commit.
        assert move(plant).moved == 2
    run("--queue", plant.dead_letter_queue, "--discard", "--id", str(first.id), "--reason", "x")
    plant.wait_for_dead(2)
    wait_until(lambda: move(plant).moved == 2, "they are moved again")
    assert statuses() == ["discarded", "dead"]


def test_nothing_is_acknowledged_if_the_commit_fails(plant, database, monkeypatch):
    def fail(self, rows, **options):
        raise OperationalError

    give_up(plant, make_message())
    monkeypatch.setattr(type(database), "insert_missing", fail)
    with pytest.raises(OperationalError):
        move(plant)
    wait_for(plant, plant.dead_letter_queue, 1)
    assert statuses() == []


def test_a_message_that_fails_again_before_its_row_is_marked_stays_dead(plant, monkeypatch):
    message = make_message()
    give_up(plant, message)
    move(plant)
    mark = TableQueue._mark

    def mark_late(*arguments):
        give_up(plant, message)
        wait_until(lambda: move(plant).moved, "it is moved again")
        return mark(*arguments)

    monkeypatch.setattr(TableQueue, "_mark", mark_late)
    run("--queue", plant.dead_letter_queue, "--requeue", "--all")
    assert statuses() == ["dead"]


def test_a_row_is_marked_only_after_its_own_queue_has_confirmed(plant):
    give_up(plant, make_message(), **{"x-outbox-queue": plant.dead_letter_queue})
    move(plant)
    plant.broker.channel.queue_delete(plant.queue)
    with pytest.raises(CommandError):
        run("--requeue", "--all")
    assert statuses() == ["dead"]
    assert plant.broker.count(plant.dead_letter_queue) == 0


def test_an_action_continues_where_its_time_ran_out(plant, monkeypatch):
    monkeypatch.setattr(dead_letter_table, "STEP", 2)
    give_up(plant, *make_messages(3))
    move(plant)
    table, queue = DeadLetterTable("default"), plant.dead_letter_queue
    first = table.change(queue, Selection(), Decision.REQUEUE, seconds=0)
    assert (first.requeued, first.seen, first.total) == (2, 2, 3)
    rest = table.change(queue, Selection(after=first.last), Decision.REQUEUE, seconds=0)
    assert (rest.requeued, rest.seen, rest.total) == (1, 1, 1)


def test_a_letter_that_is_too_large_stays_on_the_broker_and_blocks_no_other(plant, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.dead_letters.storing.LARGEST", 1000)
    give_up(plant, make_message(body=f'{{"a": "{"x" * 1000}"}}'), *make_messages(5))
    visit = move(plant)
    assert (visit.moved, visit.refused.total(), rows.count()) == (5, 1, 5)
    wait_for(plant, plant.dead_letter_queue, 1)
    assert collect_status().dead_letters == {plant.dead_letter_queue: 6}
    assert f"{plant.dead_letter_queue}@broker" in run()


def test_any_bytes_are_kept_encrypted_and_follow_a_key_rotation(plant, rings):
    body, at = b"Ada Lovelace \xff\0", {"x-outbox-dead-at": "0001-01-01T00:00:00+14:00"}
    properties = pika.BasicProperties(headers={"name": b"\xfe", **at}, type="t" * 255)
    plant.send_to_queue(body, properties, plant.dead_letter_queue)
    plant.wait_for_dead(1)
    move(plant)
    assert list(rows.get().content) == ["$encrypted"]
    rings(default=[entry("b"), entry("a", "retired")])
    with pytest.raises(StillInUse, match="storeddeadletter"):
        rotation.destroy("default", "a", lambda seconds: None)
    call_command("outbox_reencrypt", "django_outbox.storeddeadletter", stdout=StringIO())
    rings(default=[entry("b")])
    run("--requeue", "--all")
    wait_for(plant, plant.queue, 1)
    _, again, sent = plant.broker.channel.basic_get(plant.queue, auto_ack=True)
    assert (sent, again.headers["name"], again.type) == (body, b"\xfe", "t" * 255)


def encrypted_body():
    place = {"topic": "invoice.issued", "message_id": uuid4(), "pointer": "/name"}
    return json.dumps({"name": wrap(seal_member('"Ada"', keyring=keyring(), **place))}).encode()


def store(plant, body):
    plant.send_to_queue(body, pika.BasicProperties(), plant.dead_letter_queue)
    plant.wait_for_dead(1)
    move(plant)


def test_a_field_inside_a_letter_holds_its_key_until_it_is_reencrypted(plant, rings):
    body = encrypted_body()
    rings(default=[entry("longer"), entry("a", "retired")])
    store(plant, body)
    with pytest.raises(StillInUse, match="storeddeadletter"):
        rotation.destroy("default", "a", lambda seconds: None)
    call_command("outbox_reencrypt", "django_outbox.storeddeadletter", stdout=StringIO())
    rings(default=[entry("longer")])
    run("--requeue", "--id", str(rows.get().message_id))
    wait_for(plant, plant.queue, 1)
    *_, body = plant.broker.channel.basic_get(plant.queue, auto_ack=True)
    token = json.loads(body)["name"]["$jwe"]
    assert open_member(token, keyring=keyring(), **member_binding(token)) == '"Ada"'


def test_a_field_with_a_key_of_another_service_is_not_counted(plant, rings):
    rings(default=[entry("theirs")])
    body = encrypted_body()
    rings(default=[entry("a")])
    store(plant, body)
    assert DeadLetterSource().census("default").kids == {"a": 1}


def test_a_field_that_an_exported_key_decrypts_is_not_counted(plant, rings, settings):
    store(plant, encrypted_body())
    exported = json.dumps(exported_jwk(keyring(), "invoice.issued"))
    settings.OUTBOX_ENCRYPTION = {
        **settings.OUTBOX_ENCRYPTION,
        "TOPIC_KEYS": {"invoice.issued": exported},
    }
    assert DeadLetterSource().census("default").kids == {"a": 1}


def test_without_a_keyring_the_bytes_are_stored_in_plaintext_until_reencrypted(plant, settings):
    with_keyring = settings.OUTBOX_ENCRYPTION
    settings.OUTBOX_ENCRYPTION = {}
    message = make_message()
    give_up(plant, message)
    move(plant)
    assert list(rows.get().content) == ["parts"]
    assert dict(raw_in(rows.get()))["body"] == message.body.encode()
    settings.OUTBOX_ENCRYPTION = with_keyring
    call_command("outbox_reencrypt", stdout=StringIO())
    assert list(rows.get().content) == ["$encrypted"]


def test_rows_stay_reachable_after_the_option_or_their_queue_is_removed(plant, outbox_settings):
    give_up(plant, *make_messages(2))
    move(plant)
    name = f"{plant.dead_letter_queue}@table"
    outbox_settings(TOPOLOGY=plant.settings, CONSUMERS={})
    assert collect_status().dead_letters[name] == 2
    run("--queue", name, "--requeue", "--id", str(rows.first().message_id))
    outbox_settings(TOPOLOGY={"URL": plant.broker.url}, CONSUMERS=IN_TABLE)
    with pytest.raises(CommandError):
        run("--requeue", "--all")
    run("--discard", "--all", "--reason", "gone")
    assert statuses() == ["requeued", "discarded"]


def test_dead_rows_expire_only_if_the_retention_says_so(plant, outbox_settings):
    give_up(plant, *make_messages(2))
    move(plant)
    rows.filter(pk=rows.first().pk).update(changed_at=DatabaseNow() - timedelta(days=2))
    outbox_settings(RETENTION={"dead": timedelta(days=1)})
    assert prune().others["dead_letters"] == 1
    assert statuses() == ["dead"]


def test_outbox_consume_moves_what_it_has_dead_lettered(plant):
    plant.send_to_queue(b"not an event", pika.BasicProperties(message_id=str(uuid4())))
    wait_for(plant, plant.queue, 1)

    def consume():
        call_command("outbox_consume", "--queue", plant.queue, "--once", stdout=StringIO())
        return statuses()

    with deployed(consumer("ledger")):
        wait_until(consume, "it is in the table")
    assert rows.get().original_queue == plant.queue


def test_a_running_mover_notices_new_dead_letters(plant, monkeypatch):
    monkeypatch.setattr(dead_letter_mover, "INTERVAL", 0.05)
    stop = StopFlag()
    with moving_in_background(stop):
        plant.send_to_queue(b"{}", pika.BasicProperties(), plant.dead_letter_queue)
        wait_until(rows.exists, "it is in the table")
    stop.close()


def test_a_message_that_fails_again_during_a_requeue_is_not_requeued_twice(plant, monkeypatch):
    stored, unmoved = make_messages(2)
    give_up(plant, stored)
    move(plant)
    wait_for(plant, plant.dead_letter_queue, 0)
    give_up(plant, unmoved)
    # The table's requeue ends by logging. By then, a fast consumer has rejected the message again.
    monkeypatch.setattr(dead_letter_table, "log_change", lambda *args: give_up(plant, stored))
    run("--requeue", "--all")
    wait_for(plant, plant.dead_letter_queue, 1)
    assert sorted(plant.broker.ids(plant.queue)) == sorted([stored.id, unmoved.id])
