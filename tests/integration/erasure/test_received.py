"""The personal fields of the events that the durable inbox has stored: keys, erasure and export."""

import json
import os
from base64 import b64encode
from dataclasses import replace
from datetime import timedelta
from io import StringIO
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.loading import messages_of
from django_outbox.encryption import Erased, Subject, begin_anew, erase, export_subject, rotation
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.erasure.outbox.messages import LeftoverSource
from django_outbox.encryption.exceptions import StillInUse, UnknownKey
from django_outbox.encryption.jwe import exported_jwk, member_kid, seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.event_types import event_type
from django_outbox.event_types.reading import read_message
from django_outbox.exceptions import InvalidReceivedPayload
from django_outbox.models import Delivery, OutboxMessage, StoredFailure
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.testing import make_message
from tests.integration.encryption.conftest import destroys_keys, entry
from tests.integration.erasure.conftest import SHARED, TYPED, patient, run, subject
from tests.integration.erasure.models import Patient, Visit
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.receiving import STORING, foreign, receive

__all__ = ["destroys_keys", "shop"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("destroys_keys")]

#: Both senders and the receiver have a key with the id "a".
BILLING, WAREHOUSE = (Keyring.of("default", [Key.of("a", os.urandom(32))]) for _ in range(2))
ROTATED = f"{entry('b')} {entry('a', 'retired')}"


def imported(*senders):
    return {SHARED: "".join(json.dumps(exported_jwk(each, SHARED)) for each in senders)}


@pytest.fixture(autouse=True)
def handled(clinic, topics, shop, rings, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    rings(TOPIC_KEYS=imported(BILLING, WAREHOUSE))
    messages = []

    @shop.task(topics=[SHARED])
    def handle(message):
        if message.payload["name"] == "Fails":
            raise ValueError(message.payload["name"])
        messages.append(message)

    store_consumers()
    return messages


def sent(name="Ada", uid="", ring=BILLING, topic=SHARED, **options):
    message = foreign(topic=topic, **options)
    place = {"topic": topic, "message_id": message.canonical_event_id, "pointer": "/name"}
    token = seal_member(json.dumps(name), keyring=ring, **place)
    return replace(message, body=json.dumps({"uid": str(uid), "name": wrap(token)}))


def payloads():
    return list(OutboxMessage.objects.order_by("id").values_list("payload", flat=True))


def destroy_own_key():
    rotation.destroy("default", "a", lambda seconds: None)


@on_every_database
def test_the_same_id_of_version_5_from_two_sources_is_decrypted_and_handled_twice(shop, handled):
    event_id = uuid5(NAMESPACE_URL, "patient 7")
    events = [
        sent("Ada", event_id=event_id),
        sent("Bob", ring=WAREHOUSE, event_id=str(event_id).upper(), source="/warehouse"),
    ]
    with transaction.atomic():
        enqueue(SHARED, {"uid": "7", "name": "Own"}, message_id=event_id)
    receive(*events, *events)
    shop.tick()
    got = {each.payload["name"]: (each.id, each.source, each.event_id) for each in handled}
    assert len(handled) == 3
    assert got["Ada"] == (events[0].id, "/billing", str(event_id))
    assert got["Bob"] == (events[1].id, "/warehouse", str(event_id).upper())
    assert got["Own"][0] not in (events[0].id, events[1].id)


def test_rotating_the_receivers_key_of_the_same_name_leaves_the_events_alone(shop, rings, handled):
    damaged = foreign({"name": wrap("d.a.m.a.ged")}, SHARED)
    receive(sent(), damaged)
    before = payloads()
    rings(default=ROTATED, TOPIC_KEYS=imported(BILLING))
    run("outbox_reencrypt", "--index")
    run("outbox_keys", "status")
    destroy_own_key()
    assert payloads() == before
    shop.tick()
    assert [each.payload["name"] for each in handled] == ["Ada"]


@pytest.mark.parametrize("encrypted_by", ["the receiver", "a sender with the same keys"])
def test_a_disabled_key_is_not_destroyed_while_a_received_event_needs_it(rings, encrypted_by):
    if encrypted_by == "the receiver":
        receive(foreign({"uid": "7", "name": "Ada"}, SHARED))
        run("outbox_reencrypt")
    else:
        receive(sent(ring=keyring()))
    rings(default=f"{entry('b')} {entry('a', 'disabled')}", TOPIC_KEYS=imported(BILLING))
    with pytest.raises(StillInUse):
        destroy_own_key()


def test_a_disabled_key_is_destroyed_although_the_sender_has_one_with_its_id(rings):
    receive(sent())
    rings(default=f"{entry('b')} {entry('a', 'disabled')}", TOPIC_KEYS=imported(BILLING))
    destroy_own_key()
    assert read_message(*messages_of(OutboxMessage.objects.all())).payload["name"] == "Ada"


@on_every_database
def test_reencrypting_protects_the_plaintext_that_is_stored_and_rotates_it(shop, rings, handled):
    schema = {
        "type": "object",
        "properties": {"card": {"type": "string", "x-gdpr-forbidden": True}},
    }
    event_type(TYPED)(type("Paid", (), {"schema": schema}))
    event_id = str(uuid5(NAMESPACE_URL, "patient 7")).upper()
    plain = foreign({"uid": "7", "name": "Ada Lovelace"}, SHARED, event_id=event_id)
    receive(plain, foreign({"card": "4000 0002"}, TYPED))  # As 0.9.0 has stored them.
    shop.tick()
    assert "not encrypt it. Run outbox_reencrypt" in Delivery.objects.get(status="dead").last_error

    run("outbox_reencrypt")
    assert "Ada Lovelace" not in str(payloads())
    assert "4000 0002" not in str(payloads())
    for key, former in ("ba", "cb"):
        rings(default=f"{entry(key)} {entry(former, 'retired')}", TOPIC_KEYS=imported(BILLING))
        run("outbox_reencrypt")
    assert member_kid(payloads()[0]["name"]["$jwe"]) == "c"
    run("outbox_dead_letters", "--requeue", "--all")
    shop.tick()
    assert [each.payload["name"] for each in handled] == ["Ada Lovelace"]
    with pytest.raises(InvalidReceivedPayload, match="/card must not be sent"):
        read_message(*messages_of(OutboxMessage.objects.filter(topic=TYPED)))


@on_every_database
def test_reencrypting_protects_the_data_of_a_stored_envelope_and_keeps_it_readable():
    data = {"uid": "7", "name": "Ada Lovelace"}
    encoded = b64encode(json.dumps(data).encode()).decode()
    attributes = {"specversion": "1.0", "id": "7", "source": "/billing", "type": SHARED}
    envelopes = [attributes | {"data": data}, attributes | {"data_base64": encoded}]
    receive(*(foreign(each, "routing.key") for each in envelopes))  # As 0.9.0 has stored them.
    assert "2 re-encrypted, 0 left" in run("outbox_reencrypt")
    assert "Ada Lovelace" not in str(payloads())
    assert encoded not in str(payloads())
    stored = messages_of(OutboxMessage.objects.order_by("id"))
    assert [read_message(each).payload for each in stored] == envelopes


@on_every_database
def test_the_status_tells_waiting_fields_from_those_for_a_replay(rings):
    events = [sent() for _ in range(5)]
    receive(*events)
    for event, status in zip(events, ("done", "discarded", "dead", "blocked"), strict=False):
        Delivery.objects.filter(message_id=event.id).update(status=status)
    counted = (
        f"5 with the key 'a' ({SHARED} of another service: 3 waiting or dead, 2 only for a replay)"
    )
    assert counted in run("outbox_keys", "status")
    report = json.loads(run("outbox_keys", "status", "--json"))
    census = report["values"][PayloadSource.name]["default"]
    assert census["kids"] == {}
    assert census["topic_kids"] == {SHARED: {"a": 5}}
    assert census["replay_only"] == {SHARED: {"a": 2}}

    rings(TOPIC_KEYS=imported(Keyring.of("default", [Key.of("newer", os.urandom(32))])))
    with pytest.raises(CommandError, match="3 values need the key 'a'"):
        run("outbox_keys", "status")
    Delivery.objects.update(status="done")
    assert "0 waiting or dead, 5 only for a replay" in run("outbox_keys", "status")
    assert "TOPIC_KEYS" not in run("outbox_reencrypt")


def test_the_status_tells_an_imported_key_with_other_bytes_from_the_right_one(rings):
    receive(sent())
    rings(TOPIC_KEYS=imported(BILLING))
    assert "has the key 'a'" in run("outbox_keys", "status")
    rings(TOPIC_KEYS=imported(Keyring.of("default", [Key.of("a", os.urandom(32))])))
    with pytest.raises(CommandError, match=f"'a' for '{SHARED}' differs.* 1 value"):
        call_command("outbox_keys", "status", stdout=(output := StringIO()))
    assert "has the key 'a'" not in output.getvalue()
    [message] = messages_of(OutboxMessage.objects.all())
    with pytest.raises(UnknownKey, match="differs from the key"):
        len(read_message(message).payload["name"])
    Delivery.objects.update(status="done")
    assert "differs" not in run("outbox_keys", "status")


def test_an_event_without_a_consumer_waits_even_in_a_project_without_keys(settings):
    settings.OUTBOX_ENCRYPTION = {}
    receive(sent(topic="refund.issued"))
    assert PayloadSource().census("default").awaiting("refund.issued", "a") == 1
    assert PayloadSource().remaining(rotation.Task()) == 0


def test_a_secret_that_the_sender_shares_is_not_destroyed_while_an_event_needs_it(shop, rings):
    receive(sent(ring=keyring()))
    before = payloads()
    rings(default=ROTATED)
    run("outbox_reencrypt")
    assert payloads() == before
    with pytest.raises(StillInUse):
        destroy_own_key()
    shop.tick()
    destroy_own_key()


@pytest.mark.parametrize("event_id", ["order 7", uuid5(NAMESPACE_URL, "7")], ids=str)
def test_export_and_erasure_cover_an_event_whose_subject_is_declared(shop, event_id):
    ada, bob = patient(), patient("Bob")
    receive(sent("Fails", ada.uid, event_id=event_id), sent("Bob", bob.uid))
    shop.tick()
    assert StoredFailure.objects.get().traceback
    [record] = export_subject(subject(ada))["data"]["django_outbox.OutboxMessage"]
    assert record["payload"]["name"] == "Fails"
    assert (record["source"], record["event_id"]) == ("/billing", str(event_id))

    report = erase(subject(ada))
    assert report.erased["django_outbox.OutboxMessage"] == 1
    assert "received events" not in report.not_reached
    assert StoredFailure.objects.get().traceback is None
    begin_anew(subject(ada))  # Now only the stored payload says that the value is erased.
    rows = OutboxMessage.objects.order_by("id")
    erased, kept = (read_message(make_message(row)).payload["name"] for row in rows)
    assert isinstance(erased, Erased)
    assert kept == "Bob"


def test_an_export_leaves_a_field_encrypted_if_the_receiver_has_no_key_for_it(rings):
    ada = patient()
    receive(sent(uid=ada.uid))
    rings()
    [record] = export_subject(subject(ada))["data"]["django_outbox.OutboxMessage"]
    assert [record["payload"]] == payloads()


def test_reencrypting_erases_a_late_event_and_renews_only_the_mark_of_its_erasure(rings):
    ada = patient()
    erase(subject(ada))
    receive(sent(uid=ada.uid, event_id="order 7"))
    assert rotation.reencrypt(LeftoverSource(), rotation.Task()).changed == 1
    rings(default=ROTATED, TOPIC_KEYS=imported(BILLING))
    run("outbox_reencrypt", "--index")
    assert member_kid(payloads()[0]["name"]["$jwe"]) == "b"
    destroy_own_key()
    begin_anew(subject(ada))
    assert isinstance(
        read_message(make_message(OutboxMessage.objects.get())).payload["name"], Erased
    )


def test_export_and_erasure_name_the_topics_without_a_subject(outbox_settings):
    ada = patient()
    receive(sent(uid=ada.uid, topic="refund.issued"))
    before = payloads()
    outbox_settings(CELERY={"APP": PATH, "RECEIVE_FROM": STORING["RECEIVE_FROM"]})
    exported = export_subject(subject(ada))
    assert "django_outbox.OutboxMessage" not in exported["data"]
    assert "received events of the topic refund.issued" in exported["not_searched"]
    assert "refund.issued" in erase(subject(ada)).not_reached["received events"]
    assert payloads() == before


def announced(topic, person):
    aggregate = {"aggregate_type": "erasure", "aggregate_id": Subject.of(person).digest(None)}
    return foreign({"person": person}, topic, **aggregate)


@on_every_database
@pytest.mark.parametrize("late", ["privacy.erased", "privacy.back", SHARED])
def test_an_erasure_in_a_backlog_spares_what_is_sent_after_the_return(shop, late):
    ada, bob = patient("Ada"), patient("Bob")
    down = {late}

    @shop.task(name="privacy", topics=["privacy.*"])
    def follow_the_sender(message):
        if message.topic in down:
            raise ConnectionError
        (erase if message.topic == "privacy.erased" else begin_anew)(message.payload["person"])

    @shop.task(name="visits", topics=[SHARED])
    def note_visit(message):
        if message.topic in down:
            raise ConnectionError
        name = message.payload["name"]
        if not isinstance(name, Erased):
            Visit.objects.create(patient_id=message.payload["uid"], notes=name)

    def notes():
        return sorted(filter(None, Visit.objects.values_list("notes", flat=True)))

    store_consumers()
    receive(
        sent("Before", ada.uid),
        announced("privacy.erased", subject(ada)),
        announced("privacy.back", subject(ada)),
        sent("After", ada.uid),
        sent("Bob", bob.uid),
    )
    shop.tick()
    assert ("Bob" in notes()) is (late != SHARED)
    down.clear()
    for _ in range(2):
        Delivery.objects.update(available_at=timezone.now() - timedelta(seconds=1))
        shop.tick()
    assert notes() == ["After", "Bob"]
    assert isinstance(Patient.objects.get(pk=ada.pk).name, Erased)
    assert not Delivery.objects.open().exists()


def test_the_receivers_own_erasure_covers_events_that_wait_for_an_announcement(shop):
    shop.task(name="privacy", topics=["privacy.*"])(lambda message: None)
    store_consumers()
    uid = uuid4()
    receive(announced("privacy.back", f"patient:{uid}"), sent("After", uid))
    assert erase(("patient", uid)).erased == {"django_outbox.OutboxMessage": 1}
