"""The key commands count and convert every stored message, and agree on what is left."""

import bz2
import json
import lzma
import os
import pickle
import zlib
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_outbox.databases.columns import MESSAGE_STATUSES
from django_outbox.encryption import keyring, rotation
from django_outbox.encryption.checks import check_fingerprints
from django_outbox.encryption.exceptions import StillInUse, UnknownKey
from django_outbox.encryption.jwe import exported_jwk, open_member, seal_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.models import OutboxMessage, Status, StoredDeadLetter, TaskRun
from django_outbox.operations.dead_letters.content import content_of, raw_in
from django_outbox.operations.personal_data.answer_reencryption import DeadLetterSource
from django_outbox.operations.personal_data.reencryption import PayloadSource
from tests.integration.encryption.conftest import entry
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

TOPIC = "parcel.sent"
ROTATED = [entry("b"), entry("a", "retired")]
#: The sending service has given its key the same id.
THEIRS = Keyring.of("default", [Key.of("a", os.urandom(32))])
IMPORTED = {TOPIC: json.dumps(exported_jwk(THEIRS, TOPIC))}
EVENT = uuid4()


def run(*words):
    output = StringIO()
    call_command(*words, stdout=output, stderr=output)
    return output.getvalue()


def encrypted(ring, message_id=EVENT):
    token = seal_member('"Ada"', keyring=ring, topic=TOPIC, message_id=message_id, pointer="/to")
    return {"to": wrap(token)}


def decrypted(payload, message_id=EVENT):
    token = payload["to"]["$jwe"]
    return open_member(token, keyring=keyring(), topic=TOPIC, message_id=message_id, pointer="/to")


def message(status=Status.PENDING, payload=None, topic=TOPIC):
    verify_for_writing(keyring(), "default")
    message_id = uuid4()
    return OutboxMessage.objects.create(
        message_id=message_id,
        topic=topic,
        payload=payload or encrypted(keyring(), message_id),
        size=1,
        status=status,
        published_at=timezone.now() if status is Status.PUBLISHED else None,
    )


def dead_letter(ring, encode=bytes):
    fingerprint, now = uuid4().hex, timezone.now()
    raw = [("key", None), ("body", encode(json.dumps(encrypted(ring)).encode()))]
    StoredDeadLetter.objects.create(
        fingerprint=fingerprint,
        queue=":parcels.dead",
        message_id=EVENT,
        content=content_of(raw, fingerprint),
        dead_at=now,
        changed_at=now,
    )


def convert(source, **options):
    result = rotation.reencrypt(source, rotation.Task(**options))
    return result.changed, result.left


@on_every_database_and_mongodb
def test_messages_in_every_state_and_results_get_the_new_key(database, rings):
    rows, now = [message(status) for status in MESSAGE_STATUSES], timezone.now()
    message(payload={"call": "{}"}, topic="durable-task.remind")
    value = encrypted(keyring())["to"]
    for row in rows:
        TaskRun.objects.create(
            message_id=row.message_id, started_at=now, last_attempted_at=now, return_value=value
        )
    rings(default=ROTATED)
    total = 2 * len(rows) + 1
    assert convert(PayloadSource(), dry_run=True) == (total, total)
    assert convert(PayloadSource(), limit=2) == (total, 0)
    assert PayloadSource().census("default") == rotation.Census({"b": total})
    for row, status in zip(rows, MESSAGE_STATUSES, strict=True):
        row.refresh_from_db()
        assert (row.status, decrypted(row.payload, row.message_id)) == (status, '"Ada"')


def test_all_commands_name_a_finished_message_whose_key_is_disabled(rings, destroys_keys):
    message(Status.DISCARDED)
    rings(default=[entry("b"), entry("a", "disabled")])
    place = "django_outbox.outboxmessage.payload 1 (default)"
    assert place in run("outbox_reencrypt", "django_outbox")
    with pytest.raises(CommandError, match=r"payload \(default\): 1 "):
        run("outbox_keys", "status")
    with pytest.raises(StillInUse) as refusal:
        rotation.destroy("default", "a")
    assert place in str(refusal.value)
    rings(default=ROTATED)
    assert place not in run("outbox_reencrypt", "django_outbox")


def test_the_lost_key_of_a_finished_message_does_not_stop_migrate_while_others_are_left(rings):
    message(Status.PUBLISHED)
    rings(default=[entry("b")])
    message(payload={"call": "{}"}, topic="durable-task.remind")
    assert PayloadSource().remaining(rotation.Task()) == 1
    assert check_fingerprints(databases=["default"]) == []


@pytest.mark.parametrize("line", ["outbox_reencrypt django_outbox", "outbox_keys status"])
def test_only_the_tables_and_places_that_the_project_has_are_named(rings, settings, line):
    settings.OUTBOX = {}
    output = run(*line.split())
    assert "django_outbox." not in output
    [unseen] = [each for each in output.splitlines() if each.startswith("Not counted")]
    assert "backups" in unseen
    assert "django_outbox.outboxmessage.payload" in run(*line.split(), "-v", "2")

    settings.OUTBOX = {"CELERY": {"APP": "shop.celery:app", "RECEIVE_FROM": ["invoices"]}}
    output = run(*line.split())
    assert "brokers' queues" in output
    assert "other services" not in output

    settings.OUTBOX = {"CELERY": {"APP": "shop.celery:app", "SEND_TO": {"ledger": ["invoice.*"]}}}
    assert "other services, if you have ever given one a key" in run(*line.split())


def test_json_and_destroying_a_key_name_every_place(rings, settings, destroys_keys, monkeypatch):
    monkeypatch.setattr(rotation, "NOTICED_AFTER", 0)
    settings.OUTBOX = {}
    rings(default=ROTATED)
    assert len(json.loads(run("outbox_keys", "status", "--json"))["not_counted"]) == 3
    assert run("outbox_keys", "destroy", "a").count("Not counted") == 3


def test_all_commands_name_what_they_cannot_see(rings, settings, destroys_keys, monkeypatch):
    broker = {"BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher"}
    settings.OUTBOX = {"PUBLISHERS": {"default": broker}}
    monkeypatch.setattr(rotation, "NOTICED_AFTER", 0)
    message(Status.PUBLISHED)
    run("outbox_keys", "export", "--topic", TOPIC, "--for", "ledger")
    rings(default=ROTATED)
    unseen = json.loads(run("outbox_keys", "status", "--json"))["not_counted"]
    assert all(word in " ".join(unseen) for word in ("queues", "ledger", "archives"))
    for line in ("outbox_reencrypt django_outbox", "outbox_keys status", "outbox_keys destroy a"):
        output = run(*line.split())
        assert all(place in output for place in unseen)
    assert output.splitlines()[-1] == entry("a", "destroyed")


@pytest.mark.parametrize("method", [zlib, bz2, lzma])
def test_a_compressed_dead_letter_keeps_its_compression(rings, method):
    dead_letter(keyring(), method.compress)
    rings(default=ROTATED)
    assert convert(DeadLetterSource()) == (1, 0)
    rings(default=[entry("b")])
    body = dict(raw_in(StoredDeadLetter.objects.get()))["body"]
    assert decrypted(json.loads(method.decompress(body))) == '"Ada"'


@on_every_database_and_mongodb
def test_an_event_that_died_after_the_rotation_gets_the_new_key(database, rings):
    old = keyring()
    rings(default=ROTATED)
    dead_letter(old)
    assert DeadLetterSource().census("default").kids == {"a": 1, "b": 1}
    assert convert(DeadLetterSource()) == (1, 0)
    assert DeadLetterSource().census("default").kids == {"b": 2}


def test_a_binary_dead_letter_keeps_its_bytes_and_is_named(rings):
    dead_letter(keyring(), pickle.dumps)
    before = raw_in(StoredDeadLetter.objects.get())
    rings(default=ROTATED)
    assert "content 1 (default)" in run("outbox_reencrypt", "django_outbox.storeddeadletter")
    assert raw_in(StoredDeadLetter.objects.get()) == before


@pytest.mark.parametrize("imported", [IMPORTED, {}])
def test_another_services_key_is_counted_apart_from_an_own_key_with_its_id(rings, imported):
    dead_letter(THEIRS)
    message(payload=encrypted(THEIRS), topic="parcel.forwarded")
    rings(default=ROTATED, TOPIC_KEYS=imported)
    for source in (DeadLetterSource(), PayloadSource()):
        assert convert(source)[1] == 0
        counted = source.census("default")
        assert "a" not in counted.kids
        assert counted.topic_kids == {TOPIC: {"a": 1}}


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_dead_letter_shows_whether_an_imported_key_is_the_senders(rings, is_wrong):
    dead_letter(Keyring.of("default", [Key.of("a", bytes(range(32)))]) if is_wrong else THEIRS)
    rings(default=ROTATED, TOPIC_KEYS=IMPORTED)
    counted = DeadLetterSource().census("default")
    assert counted.wrong_topic_kids == ({TOPIC: {"a": 1}} if is_wrong else {})


def test_a_disabled_key_is_counted_in_a_dead_letter(rings):
    old = keyring()
    rings(default=[entry("b"), entry("a", "disabled")], TOPIC_KEYS=IMPORTED)
    dead_letter(old)
    assert DeadLetterSource().census("default").kids == {"a": 1, "b": 1}


@pytest.mark.parametrize("keyrings", [{}, {"default": entry("b")}], ids=["no keyring", "keyring"])
def test_a_consuming_service_counts_its_dead_letters_against_an_imported_key(settings, keyrings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings, "TOPIC_KEYS": IMPORTED}
    dead_letter(THEIRS)
    assert f"1 with the key 'a' ({TOPIC}" in run("outbox_keys", "status")
    assert TOPIC in run("outbox_reencrypt", "django_outbox")
    newer = exported_jwk(Keyring.of("default", [Key.of("c", os.urandom(32))]), TOPIC)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings, "TOPIC_KEYS": {TOPIC: json.dumps(newer)}}
    with pytest.raises(CommandError, match=r"storeddeadletter.*'a'.*TOPIC_KEYS"):
        run("outbox_keys", "status")


def test_status_reads_a_variable_of_topic_keys_and_names_it_if_a_key_is_missing(rings, monkeypatch):
    monkeypatch.setenv("PARCEL_KEYS", IMPORTED[TOPIC])
    rings(default=[entry("b")], TOPIC_KEYS={TOPIC: "PARCEL_KEYS"})
    dead_letter(THEIRS)
    assert f"1 with the key 'a' ({TOPIC}" in run("outbox_keys", "status")
    assert TOPIC in run("outbox_reencrypt", "django_outbox")
    monkeypatch.delenv("PARCEL_KEYS")
    rings(default=[entry("b")], TOPIC_KEYS={TOPIC: "PARCEL_KEYS"})
    with pytest.raises(CommandError, match="Add it to the environment variable PARCEL_KEYS"):
        run("outbox_keys", "status")


def test_destroy_says_how_an_imported_key_is_removed(rings):
    rings(default=[entry("b")], TOPIC_KEYS=IMPORTED)
    with pytest.raises(UnknownKey, match="TOPIC_KEYS"):
        rotation.destroy("default", "a")
