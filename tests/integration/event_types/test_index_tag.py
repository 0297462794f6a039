"""Finding a person's messages by the keyed tag of one member, and giving sealed payloads another key."""

import re
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.db.models import Q
from django.db.models.functions import Now
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.databases import database_for
from django_outbox.encryption import IndexIncomplete, keyring
from django_outbox.encryption.checks import check_fingerprints
from django_outbox.encryption.exceptions import StillInUse
from django_outbox.encryption.jwe import open_member, seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.encryption.rotation import Task, destroy, reencrypt
from django_outbox.event_types import event_type
from django_outbox.exceptions import InvalidIdentifier, InvalidSequence
from django_outbox.models import OutboxMessage, Status, TaskRun
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.personal_data import reencryption
from django_outbox.operations.personal_data.index_tags import tags_to_search
from django_outbox.operations.personal_data.reencryption import PayloadSource
from tests.integration.event_types.receiving import handled, travelled
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_mysql,
    on_postgresql,
)
from tests.support.isolation import isolation
from tests.support.key_service import NEW_INDEX_KEY, NEW_KEY, OLD_KEY
from tests.support.plans import explained
from tests.support.registries import forget_event_type
from tests.support.rows import LIMITS
from tests.support.threads import Worker

__all__ = ["isolation"]

pytestmark = pytest.mark.slow


TOPIC = "person.registered"
OLD_INDEX_KEY = "i1:retired:hxNjGcXajVDc/A5wP1bluaoJpkdkfMCqMZK6Lp0Ep1U="


class PersonRegistered:
    schema = {
        "type": "object",
        "properties": {
            "id": {"type": "integer"},
            "version": {"type": "integer"},
            "person": {
                "type": "object",
                "properties": {"tax_id": {"type": "string", "x-gdpr-sensitive": True}},
            },
        },
    }


@pytest.fixture(autouse=True)
def registered(settings):
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {
            "default": OLD_KEY.replace("retired", "primary"),
            "index": OLD_INDEX_KEY.replace("retired", "primary"),
        }
    }
    event_type(
        TOPIC,
        index_by="/person/tax_id",
        index_normalisers=("digits",),
        aggregate_id="/id",
        sequence="/version",
    )(PersonRegistered)
    yield
    forget_event_type(TOPIC, 1)


OF_PERSON = {"aggregate": ("person", 7), "sequence": 3}


def enqueued(tax_id="123 456"):
    with database_for("default").atomic():
        payload = {"id": 7, "version": 3, "person": {"tax_id": tax_id}}
        return enqueue(TOPIC, payload, **OF_PERSON)


def found(value):
    selection = Selection(index_tags=tuple(tags_to_search(value, "default")))
    if not selection.index_tags:
        return set()
    listed = set(selection.messages().values_list("pk", flat=True))
    assert listed == {match.id for batch in selection.search().batches() for match in batch.matches}
    return listed


def rotate(settings):
    settings.OUTBOX_ENCRYPTION = {
        "KEYRINGS": {
            "default": f"{NEW_KEY} {OLD_KEY}",
            "index": f"{NEW_INDEX_KEY} {OLD_INDEX_KEY}",
        }
    }


@on_every_database
def test_a_persons_messages_are_found_without_reading_any(database):
    mine = {enqueued().pk, enqueued("123456").pk}
    enqueued("999999")
    assert found("12-34-56") == mine
    assert found("1") == set()
    tag = OutboxMessage.objects.get(pk=min(mine)).index_tag
    assert tag.startswith("i1:")


def test_a_key_that_messages_still_need_is_missed(database, settings):
    """Published ones are kept without it, because nothing waits for them."""
    row = enqueued()
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": NEW_KEY, "index": NEW_INDEX_KEY}}
    missed = [message.msg for message in check_fingerprints(databases=["default"])]
    place = r"django_outbox\.outboxmessage\.payload \(default\): 1 [^']*'(\w+)'"
    assert [re.findall(place, text) for text in missed] == [["2026a"], ["i1"]]
    with pytest.raises(CommandError, match=r"payload \(default\): 1 [^']*'2026a'"):
        call_command("outbox_reencrypt", "django_outbox", stdout=StringIO(), stderr=StringIO())
    OutboxMessage.objects.filter(pk=row.pk).update(status=Status.PUBLISHED, published_at=Now())
    assert check_fingerprints(databases=["default"]) == []
    call_command("outbox_reencrypt", "django_outbox", stdout=StringIO())


def test_an_absent_member_has_no_tag(database):
    with transaction.atomic():
        row = enqueue(TOPIC, {"id": 7, "version": 3}, **OF_PERSON)
    assert row.index_tag == ""
    assert found("") == set()


def test_after_a_new_index_key_old_and_new_messages_are_found(database, settings):
    old = enqueued().pk
    rotate(settings)
    new = enqueued().pk
    assert found("123456") == {old, new}


@on_every_database_and_mongodb
def test_payloads_get_another_key_and_still_open(database, settings):
    row = enqueued()
    dead = enqueued("777")
    OutboxMessage.objects.filter(pk=dead.pk).update(status=Status.DEAD)
    source = PayloadSource()
    assert source.census("default").kids == {"2026a": 2}
    rotate(settings)
    assert source.remaining(Task()) == 2
    dry = reencrypt(source, Task(dry_run=True))
    assert (dry.changed, dry.left) == (2, 2)
    done = reencrypt(source, Task(index=True))
    assert (done.changed, done.left, done.failures) == (2, 0, {})
    census = source.census("default")
    assert (census.kids, census.index_kids) == ({"2027a": 2}, {"i2": 2})
    assert found("123456") == {row.pk}
    row.refresh_from_db()
    OutboxMessage.objects.exclude(pk=row.pk).delete()
    assert handled(travelled(row)).payload["person"] == {"tax_id": "123 456"}


@on_every_database_and_mongodb
def test_a_message_whose_event_type_is_gone_holds_its_key_and_gets_another(database, settings):
    row = enqueued()
    forget_event_type(TOPIC, 1)
    rotate(settings)
    assert PayloadSource().census("default").kids == {"2026a": 1}
    with pytest.raises(StillInUse, match=r"outboxmessage\.payload 1"):
        destroy("default", "2026a")
    outcome = reencrypt(PayloadSource(), Task())
    assert (outcome.changed, outcome.left) == (1, 0)
    assert PayloadSource().census("default").kids == {"2027a": 1}
    event_type(TOPIC)(PersonRegistered)
    row.refresh_from_db()
    assert handled(travelled(row)).payload["person"] == {"tax_id": "123 456"}


@on_every_database
def test_what_was_sealed_for_other_events_holds_up_no_rotation(database, settings):
    """An archive keeps events as they came: its own service's, and one that another service sealed."""
    own = {"topic": TOPIC, "message_id": str(uuid4()), "pointer": "/person"}
    theirs = Keyring.of("default", [Key.of("2026a", b"0123456789abcdef" * 2)])
    sealed = {
        name: wrap(seal_member('"x"', keyring=ring, **own))
        for name, ring in (("own", keyring()), ("theirs", theirs))
    }
    row = OutboxMessage.objects.create(
        message_id=uuid4(), topic="event.archived", payload=sealed, size=1
    )
    rotate(settings)
    done = reencrypt(PayloadSource(), Task())
    assert (done.changed, done.left, done.failures) == (1, 0, {})
    assert PayloadSource().census("default").kids == {"2027a": 1}
    row.refresh_from_db()
    assert row.payload["theirs"] == sealed["theirs"]
    assert open_member(row.payload["own"]["$jwe"], keyring=keyring(), **own) == '"x"'


def test_an_index_tag_whose_event_type_is_gone_is_left_and_says_what_to_do(database, settings):
    row = enqueued()
    forget_event_type(TOPIC, 1)
    rotate(settings)
    outcome = reencrypt(PayloadSource(), Task(index=True))
    assert (outcome.changed, outcome.left) == (0, 1)
    assert f"Register {TOPIC!r} version 1 with index_by again" in outcome.failures[row.pk]
    with pytest.raises(StillInUse, match=r"outboxmessage\.payload 1"):
        destroy("index", "i1")


def test_the_census_reads_few_messages_at_a_time_and_payloads_only_where_something_is_sealed(
    database, monkeypatch, django_assert_num_queries
):
    monkeypatch.setattr(reencryption, "_CHUNK", 2)
    for _ in range(3):
        enqueued()
        with transaction.atomic():
            enqueue("a.topic.without.a.type", {"name": "in clear"})
    # Four batches of sizes, three of messages, one of task results, and one look for each of the two tables.
    with django_assert_num_queries(10):
        assert PayloadSource().census("default").kids == {"2026a": 3}
    rows, _ = reencryption._batch("default", Q(), 0, 10)
    assert [row.payload is None for row in rows] == [False, True] * 3


@on_postgresql
def test_a_batch_looks_up_the_deliveries_of_its_own_messages_only(database):
    enqueued()
    with explained() as statements:
        PayloadSource().step(Task(dry_run=True), None)
    [plan] = [each.plan for each in statements if "on django_outbox_delivery" in each.plan]
    assert "hashed" not in plan, "PostgreSQL would read the whole backlog to build the hash table"


@on_every_database_and_mongodb
def test_the_census_counts_sealed_results_of_tasks_and_no_others(database):
    token = seal_member("1", keyring=keyring(), topic=TOPIC, message_id=uuid4(), pointer="/a")
    now = timezone.now()
    for value in (
        None,
        {"return_value": 1},
        {"return_value": "$jwe"},
        wrap(token),
        wrap("a.b.c.d.e"),
    ):
        TaskRun.objects.create(
            message_id=uuid4(), started_at=now, last_attempted_at=now, return_value=value
        )
    census = PayloadSource().census("default")
    assert (census.kids, census.keyless) == ({"2026a": 1}, 1)


def test_a_row_that_a_relay_holds_is_left_to_the_next_pass(database, settings):
    row = enqueued()
    database.claim(LIMITS, "a relay")
    rotate(settings)
    outcome = reencrypt(PayloadSource(), Task())
    assert (outcome.changed, outcome.left) == (0, 1)
    OutboxMessage.objects.filter(pk=row.pk).update(lease_token=None, lease_expires_at=None)
    assert reencrypt(PayloadSource(), Task()).left == 0


@on_mysql
@pytest.mark.parametrize("isolation", ["repeatable read"], indirect=True)
def test_producers_write_while_payloads_get_another_key(database, isolation, settings):
    for _ in range(20):
        enqueued()
    rotate(settings)

    def produce():
        with connection.cursor() as cursor:
            cursor.execute("SET SESSION innodb_lock_wait_timeout = 2")
        return enqueued("777")

    written = []

    def and_a_producer(execute, sql, params, many, context):
        found = execute(sql, params, many, context)
        if sql.startswith("UPDATE") and not written:
            written.append(Worker(produce).result())
        return found

    with connection.execute_wrapper(and_a_producer):
        assert reencrypt(PayloadSource(), Task()).left == 0
    assert OutboxMessage.objects.filter(pk=written[0].pk).exists()


def test_a_damaged_member_is_reported_and_stays(database, settings):
    row = enqueued()
    payload = row.payload
    payload["person"]["tax_id"]["$jwe"] = payload["person"]["tax_id"]["$jwe"][:-3] + "AAA"
    OutboxMessage.objects.filter(pk=row.pk).update(payload=payload)
    rotate(settings)
    outcome = reencrypt(PayloadSource(), Task())
    assert (outcome.changed, outcome.left) == (0, 1)
    assert "damaged" in outcome.failures[row.pk]
    row.refresh_from_db()
    assert row.payload == payload


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"aggregate": ("person", 8)}, InvalidIdentifier),
        ({"sequence": 4}, InvalidSequence),
    ],
)
def test_a_payload_that_contradicts_its_event_is_refused(database, options, error):
    with transaction.atomic(), pytest.raises(error, match=r"at /(id|version) "):
        enqueue(TOPIC, {"id": 7, "version": 3}, **{**OF_PERSON, **options})
    assert enqueued().sequence == 3


@pytest.mark.parametrize(
    ("missing", "error"), [("aggregate", InvalidIdentifier), ("sequence", InvalidSequence)]
)
def test_an_event_without_the_order_that_its_payload_names_is_refused(database, missing, error):
    options = {name: value for name, value in OF_PERSON.items() if name != missing}
    with transaction.atomic():
        with pytest.raises(error, match=rf"is missing.* Pass enqueue\(…, {missing}=…\)"):
            enqueue(TOPIC, {"id": 7, "version": 3}, **options)
        assert not OutboxMessage.objects.exists()


@pytest.fixture
def letter():
    """Enqueue a message of a second event type, which is indexed with other normalisers."""
    event_type("letter.sent", index_by="/person/tax_id", index_normalisers=["strip"])(
        type("LetterSent", (), {"schema": PersonRegistered.schema})
    )

    def send(to):
        with database_for("default").atomic():
            return enqueue("letter.sent", {"person": {"tax_id": to}}).pk

    yield send
    forget_event_type("letter.sent", 1)


@on_every_database_and_mongodb
def test_a_search_lists_nobody_whose_value_is_only_a_part_of_the_text(database, letter):
    customer, ada, room = enqueued("19 84").pk, letter("ada1984@example.com"), letter("1984")
    assert found("ada1984@example.com") == {ada}
    assert found("bob1984") == set()
    assert found("19-84") == {customer}
    assert found("1984") == {customer, room}


def test_a_number_that_is_stored_with_letters_is_found_with_and_without_them(database):
    both = {enqueued("DE 123 456").pk, enqueued("123456").pk}
    assert found("de123456") == found("123456") == both
    assert found("FR123456") == set()


@on_every_database_and_mongodb
def test_messages_are_indexed_again_after_the_normalisers_have_changed(database):
    pending, published = enqueued("AB-12").pk, enqueued("AB-12").pk
    OutboxMessage.objects.filter(pk=published).update(status=Status.PUBLISHED, published_at=Now())
    event_type(TOPIC, index_by="/person/tax_id", index_normalisers=["casefold"])(PersonRegistered)
    with pytest.raises(IndexIncomplete):
        found("ab-12")
    call_command("outbox_reencrypt", "--index", "django_outbox", stdout=StringIO())
    assert found("ab-12") == {pending, published}
    assert PayloadSource().remaining(Task(index=True)) == 0


def index_with(normaliser):
    event_type(TOPIC, index_by="/person/tax_id", index_normalisers=[normaliser])(PersonRegistered)


def test_a_message_with_the_tag_of_an_earlier_version_is_still_found(database):
    name = "I\u015f\u0131l"
    index_with("casefold@1")
    old = enqueued(name).pk
    index_with("casefold")
    new = enqueued(name).pk
    assert found(name) == {old, new}
    assert found(name.upper()) == {new}


def test_an_address_does_not_find_the_messages_of_a_similar_one(database):
    index_with("email")
    plain, sharp = enqueued("a@gross.example").pk, enqueued("a@groß.example").pk
    assert found("a@gross.example") == {plain}
    assert found("A@groß.example") == {sharp}
