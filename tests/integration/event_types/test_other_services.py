"""Personal members of another service's events: opened with the key it exported, sealed without."""

import json
import os
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from io import StringIO
from typing import Any
from uuid import uuid4

import kombu.serialization
import msgspec
import pydantic
import pytest
from celery.utils.saferepr import saferepr
from django.db import transaction
from django.http import JsonResponse
from django.utils.module_loading import import_string

from django_outbox import Message, enqueue
from django_outbox.checks.settings import check_personal_members
from django_outbox.consumers import Consumer, process_once
from django_outbox.consumers.inbox import failure_of
from django_outbox.encryption import Erased, reload_keyrings
from django_outbox.encryption.checks import check_keyrings
from django_outbox.encryption.exceptions import KeyringError, UnknownKey
from django_outbox.encryption.jwe import erased_member, exported_jwk, is_wrapper, seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring, entry_of
from django_outbox.event_types import event_type, typed_message, upcasts
from django_outbox.exceptions import InvalidPayload, InvalidReceivedPayload
from django_outbox.models import OutboxMessage
from tests.support.registries import forget_event_type, forget_upcaster

pytestmark = pytest.mark.slow

TOPIC = "invoice.issued"
PERSON = "Zyxwvut-Qrstu"
SCHEMA = {
    "type": "object",
    "properties": {
        "number": {"type": "string"},
        "customer": {"type": "string", "minLength": 3, "x-gdpr-sensitive": True},
    },
    "required": ["number", "customer"],
    "additionalProperties": False,
}
#: Of the service that sends. The keyring of these tests has another key under the same id.
THEIRS = Keyring.of("default", [Key.of("2026a", os.urandom(32))])
EXPORTED = json.dumps(exported_jwk(THEIRS, TOPIC))
OWN = "2026a:primary:ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="
RINGS = {
    "none": {},
    "of its own, with the same id": {"default": OWN},
    "of its own": {"default": OWN.replace("2026a", "ours")},
    "with that id given up": {"default": f"{OWN.replace('2026a', 'b')} 2026a:destroyed:{'0' * 16}"},
}


@pytest.fixture(autouse=True)
def registered():
    event_type(TOPIC)(type("InvoiceIssued", (), {"schema": SCHEMA}))
    yield
    for version in (1, 2):
        forget_event_type(TOPIC, version)
        forget_upcaster(TOPIC, version)


@pytest.fixture(params=RINGS)
def any_ring(request, settings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": RINGS[request.param]}


def received(ring=THEIRS, **changes):
    """An event of another service, as it arrives."""
    given = {"id": uuid4(), "topic": TOPIC, "source": "/billing"} | changes
    place = {"topic": given["topic"], "message_id": given["id"], "pointer": "/customer"}
    token = seal_member(json.dumps(PERSON), keyring=ring, **place)
    body = json.dumps({"number": "A-1", "customer": wrap(token)})
    return Message(**{"body": body, **given})


def handled(message, **options):
    """The message that a handler gets."""
    seen = []
    process_once(Consumer(name="reader", handler=seen.append, **options), message)
    return seen[0].payload if not options.get("batch") else seen[0][0].payload


@pytest.mark.parametrize("batch", [None, 10])
def test_without_the_key_the_handler_runs_and_the_member_stays_sealed(database, any_ring, batch):
    payload = handled(received(), batch=batch)
    assert payload["number"] == "A-1"
    assert repr(payload["customer"]) == "<sealed under the key '2026a' of '/billing'>"
    assert "$jwe" not in repr(payload)


@pytest.mark.parametrize(
    "read",
    [
        str,
        bool,
        int,
        len,
        list,
        "Dear {}".format,
        lambda member: "Dear " + member,
        lambda member: member == "x",
        lambda member: member != "x",
        lambda member: member == {"street": "x"},
        lambda member: "x" in member,
        lambda member: member["street"],
        lambda member: member.get("street"),
        lambda member: member.upper(),
        lambda member: OutboxMessage(topic=member).full_clean(),
    ],
)
def test_reading_it_says_which_key_of_whom_is_missing(database, any_ring, read):
    member = handled(received())["customer"]
    with pytest.raises(UnknownKey, match=r"'2026a'.*'/billing'.*--topic invoice.issued") as error:
        read(member)
    assert "'2026a' belongs to '/billing'" in failure_of(error.value, "default").reason


def test_the_event_can_be_kept_whole(database, any_ring):
    message = received()
    seen = []
    process_once(Consumer(name="archive", handler=seen.append), message)
    payload = seen[0].payload
    assert json.loads(seen[0].body) == json.loads(message.body) == payload
    assert is_wrapper(payload["customer"])
    assert repr(deepcopy(payload)) == repr(payload)
    assert "sealed under" in saferepr((payload,))


@pytest.mark.parametrize(
    "write",
    [
        json.dumps,
        partial(json.dumps, default=str),
        partial(json.dump, fp=StringIO(), indent=2),
        JsonResponse,
        lambda payload: OutboxMessage.objects.update(payload=payload),
        lambda payload: OutboxMessage.objects.update(payload=payload["customer"]),
        lambda payload: import_string("rest_framework.renderers.JSONRenderer")().render(payload),
        partial(kombu.serialization.dumps, serializer="json"),
        msgspec.json.encode,
        pydantic.TypeAdapter(Any).dump_json,
        lambda payload: {**payload["customer"]},
    ],
)
def test_a_sealed_member_is_not_written_as_ciphertext(database, settings, write):
    settings.OUTBOX_ENCRYPTION = {}
    payload = handled(received())
    with pytest.raises(Exception, match=r"SealedMember|'/billing'"), transaction.atomic():
        write(payload)


def test_programs_that_open_members_themselves_find_the_token(database, settings):
    """Handlers without a keyring have always been given ``{"$jwe": "…"}``."""
    settings.OUTBOX_ENCRYPTION = {}
    message = received()
    member = handled(message)["customer"]
    assert "$jwe" in member
    assert wrap(member["$jwe"]) == wrap(member.get("$jwe")) == json.loads(message.body)["customer"]


def test_a_sealed_member_is_not_passed_on_in_an_event_of_ones_own(database, any_ring):
    payload = handled(received())
    with transaction.atomic():
        for topic in ("invoice.booked", TOPIC):
            with pytest.raises(InvalidPayload, match=r"at /customer: .* of '/billing'"):
                enqueue(topic, payload)
        assert not OutboxMessage.objects.exists()


@dataclass
class Copied:
    anything: Any


class CopiedByPydantic(pydantic.BaseModel):
    anything: Any


CopiedByMsgspec = msgspec.defstruct("CopiedByMsgspec", [("anything", dict)])


@pytest.mark.parametrize("copied", [Copied, CopiedByPydantic, CopiedByMsgspec])
def test_a_sealed_member_is_not_passed_on_within_an_instance(database, any_ring, copied):
    event_type("invoice.copied")(copied)
    payload = handled(received())
    try:
        for anything in (payload["customer"], payload, {"lines": [payload]}):
            with (
                transaction.atomic(),
                pytest.raises(InvalidPayload, match=r"at /anything.*'2026a'"),
            ):
                enqueue("invoice.copied", copied(anything=anything))
    finally:
        forget_event_type("invoice.copied", 1)


def test_an_instance_holds_no_ciphertext_in_a_field_that_is_not_marked(database, settings):
    settings.OUTBOX_ENCRYPTION = {}
    seen = []
    for fields in ([("number", str)], [("number", str), ("customer", dict)]):
        forget_event_type(TOPIC, 1)
        issued = event_type(TOPIC)(msgspec.defstruct("Issued", fields))
        process_once(Consumer(name="reader", handler=seen.append), received())
        if len(fields) == 1:
            assert typed_message(seen[-1], issued).event.number == "A-1"
    with pytest.raises(UnknownKey, match="'/billing'"):
        typed_message(seen[-1], issued)


def test_a_body_with_sealed_members_is_handed_on_as_the_same_event_alone(database, settings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": OWN}}
    forget_event_type(TOPIC, 1)
    message = received()
    with transaction.atomic():
        enqueue(TOPIC, json.loads(message.body), message_id=message.id)
        with pytest.raises(InvalidPayload, match=r"at /customer: .*TOPIC_KEYS"):
            enqueue(TOPIC, json.loads(message.body))


def test_a_topic_that_nobody_registered_here_is_no_other(database, settings, any_ring):
    forget_event_type(TOPIC, 1)
    message = received()
    assert "sealed under" in repr(handled(message)["customer"])
    assert handled(replace(message, id=uuid4()), open=False) == json.loads(message.body)
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "TOPIC_KEYS": {TOPIC: EXPORTED}}
    assert handled(received())["customer"] == PERSON
    # What others wrap in the same way is theirs to open.
    theirs = {"customer": {"$jwe": "e30.a.b.c.d"}}
    assert handled(received(body=json.dumps(theirs))) == theirs


def test_a_member_stays_sealed_beside_an_erased_one(database, settings):
    forget_event_type(TOPIC, 1)
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: EXPORTED}}
    message = received(Keyring.of("default", [Key.of("2026b", os.urandom(32))]))
    erased = erased_member(keyring=THEIRS, topic=TOPIC, message_id=message.id, pointer="/buyer")
    body = json.dumps({**message.payload, "buyer": wrap(erased)})
    payload = handled(replace(message, body=body))
    assert isinstance(payload["buyer"], Erased)
    with pytest.raises(UnknownKey):
        str(payload["customer"])


def test_an_imported_key_is_used_although_the_sender_has_our_source(
    database, settings, outbox_settings
):
    forget_event_type(TOPIC, 1)
    outbox_settings(SOURCE="/billing")
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: EXPORTED}}
    assert handled(received())["customer"] == PERSON


def test_a_member_is_sealed_although_the_sender_has_our_source(database, outbox_settings):
    forget_event_type(TOPIC, 1)
    outbox_settings(SOURCE="/billing")
    message = received()
    assert "sealed under" in repr(handled(replace(message, event_id=str(message.id)))["customer"])


def test_a_keyring_that_services_share_opens_no_topic_that_nobody_registered(database, settings):
    """A handler that keeps every event as it came would keep personal members in clear."""
    forget_event_type(TOPIC, 1)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": entry_of(THEIRS.primary)}}
    message = received()
    message = replace(message, body=message.body.replace('"A-1"', "1.10"))
    seen = []
    process_once(Consumer(name="archive", handler=seen.append), message)
    assert seen[0].body == message.body
    assert seen[0].payload == json.loads(message.body)


def test_for_an_event_of_ones_own_a_missing_key_is_an_error(database, settings, outbox_settings):
    outbox_settings(SOURCE="/billing")
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": OWN}}
    with pytest.raises(UnknownKey):
        handled(received())


@pytest.mark.parametrize("form", ["text", "JWK Set", "name", "environment", "file"])
def test_an_exported_key_opens_its_topic(database, settings, monkeypatch, tmp_path, form):
    providers = "django_outbox.encryption.providers"
    (tmp_path / "key").write_text(EXPORTED)
    (tmp_path / "key").chmod(0o600)
    monkeypatch.setenv("BILLING_KEY", EXPORTED)
    given = {
        "text": EXPORTED,
        "JWK Set": json.dumps({"keys": [json.loads(EXPORTED)]}, indent=1),
        "name": "BILLING_KEY",
        "environment": {"BACKEND": f"{providers}.EnvironmentKeys", "VARIABLE": "BILLING_KEY"},
        "file": {"BACKEND": f"{providers}.FileKeys", "PATH": tmp_path / "key"},
    }
    for ring in RINGS.values():
        settings.OUTBOX_ENCRYPTION = {"KEYRINGS": ring, "TOPIC_KEYS": {TOPIC: given[form]}}
        assert {each.id for each in check_keyrings()} <= {"django_outbox_encryption.W001"}
        assert check_personal_members() == []
        assert handled(received()) == {"number": "A-1", "customer": PERSON}


def test_it_opens_nothing_else(database, settings):
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {"invoice.paid": EXPORTED}}
    event_type("invoice.paid")(type("InvoicePaid", (), {"schema": SCHEMA}))
    try:
        message = received(topic="invoice.paid")
        assert "sealed" in repr(handled(message)["customer"])
    finally:
        forget_event_type("invoice.paid", 1)


def test_what_fails_once_the_key_is_there_is_damage(database, settings):
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: EXPORTED}}
    message = received()
    for changes in (
        {"id": uuid4()},
        {"body": message.body[:-4] + ("A" if message.body[-4] != "A" else "Q") + '"}}'},
    ):
        moved = Message(
            **{"id": message.id, "topic": TOPIC, "source": "/billing", "body": message.body}
            | changes
        )
        with pytest.raises(InvalidReceivedPayload):
            handled(moved)


def test_a_second_key_is_added_while_the_service_runs(database, settings, tmp_path):
    file = tmp_path / "keys"
    provider = {"BACKEND": "django_outbox.encryption.providers.FileKeys", "PATH": file}
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: provider}}
    assert "django_outbox_encryption.W002" in {each.id for each in check_keyrings()}
    assert "sealed" in repr(handled(received()))
    file.write_text(EXPORTED)
    assert handled(received())["customer"] == PERSON
    following = Keyring.of("default", [Key.of("2026b", os.urandom(32))])
    file.write_text(f"{EXPORTED}\n{json.dumps(exported_jwk(following, TOPIC))}\n")
    assert handled(received(following))["customer"] == PERSON
    reload_keyrings()
    assert (
        handled(received(following)) == handled(received()) == {"number": "A-1", "customer": PERSON}
    )


@pytest.mark.parametrize(
    "text", [OWN, "{", "[]", "{}", EXPORTED.replace("A256KW", "dir"), EXPORTED[:-4] + '"}']
)
def test_what_is_no_exported_key_is_found_at_start(database, settings, text):
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: text}}
    [error] = [each.msg for each in check_keyrings() if each.id.endswith("E002")]
    assert "invoice.issued: " in error
    assert "outbox_keys export" in error
    with pytest.raises(KeyringError):
        handled(received())


@pytest.mark.parametrize("text", ["", " \r\n"])
def test_an_empty_topic_key_is_reported_with_its_setting_and_the_command(database, settings, text):
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: text}}
    [warning] = [each.msg for each in check_keyrings() if each.id.endswith("W002")]
    assert f'OUTBOX_ENCRYPTION["TOPIC_KEYS"]["{TOPIC}"] is empty' in warning
    assert warning.endswith(f"manage.py outbox_keys export --topic {TOPIC} --for NAME")
    assert "sealed" in repr(handled(received()))


@pytest.mark.parametrize("value", [None, " "])
def test_a_variable_without_a_key_is_named_by_the_check_and_by_the_handlers_error(
    database, settings, monkeypatch, value
):
    monkeypatch.delenv("BILLING_KEY", raising=False)
    if value is not None:
        monkeypatch.setenv("BILLING_KEY", value)
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: "BILLING_KEY"}}
    [warning] = [each.msg for each in check_keyrings() if each.id.endswith("W002")]
    assert "BILLING_KEY is empty or not set" in warning
    with pytest.raises(UnknownKey, match="add the output to the environment variable BILLING_KEY"):
        str(handled(received())["customer"])


@pytest.mark.parametrize(
    "pasted",
    [
        OWN,
        "q5CkP1yV7dNw0oL2mXr9ZsTfH4uJb8gEaK3iRvQxW6c",
        "AB12" * 16,
        "billing_key",
        "$BILLING_KEY",
    ],
    ids=["keyring", "base64", "hex", "lower case", "dollar"],
)
def test_what_is_neither_a_name_nor_an_exported_key_is_an_error_that_does_not_quote_it(
    database, settings, pasted
):
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: pasted}}
    [error] = [each.msg for each in check_keyrings() if each.id.endswith("E002")]
    assert "name of an environment variable" in error
    assert pasted not in error


def test_a_wrong_value_of_the_variable_is_an_error_that_does_not_quote_it(
    database, settings, monkeypatch
):
    monkeypatch.setenv("BILLING_KEY", OWN)
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: "BILLING_KEY"}}
    [error] = [each.msg for each in check_keyrings() if each.id.endswith("E002")]
    assert "outbox_keys export" in error
    assert OWN.rpartition(":")[2] not in error


def test_a_key_in_the_option_variable_is_not_quoted(database, settings):
    provider = {
        "BACKEND": "django_outbox.encryption.providers.EnvironmentKeys",
        "VARIABLE": EXPORTED,
    }
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {TOPIC: provider}}
    [warning] = [each.msg for each in check_keyrings() if each.id.endswith("W002")]
    assert "looks like a key" in warning
    assert json.loads(EXPORTED)["k"] not in warning


def test_an_upcaster_may_move_a_sealed_member_and_not_read_it(database, settings):
    settings.OUTBOX_ENCRYPTION = {}
    properties = {"number": {"type": "string"}, "buyer": SCHEMA["properties"]["customer"]}
    schema = {**SCHEMA, "properties": properties, "required": ["number", "buyer"]}
    event_type(TOPIC, version=2)(type("Second", (), {"schema": schema}))
    upcasts(TOPIC, 1)(lambda old: {"number": old["number"], "buyer": old["customer"]})
    assert "sealed under" in repr(handled(received())["buyer"])
    forget_upcaster(TOPIC, 1)
    second = msgspec.defstruct("Second", ["number", "buyer"])
    upcasts(TOPIC, 1)(lambda old: second(old["number"], old["customer"]))
    assert "sealed under" in repr(handled(received())["buyer"])
    forget_upcaster(TOPIC, 1)
    upcasts(TOPIC, 1)(lambda old: {"number": old["number"], "buyer": old["customer"].title()})
    with pytest.raises(UnknownKey):
        handled(received())
