import json
from io import StringIO

import jsonschema_rs
import pytest
from django.core.management import CommandError, call_command

from django_outbox.event_types import event_type
from django_outbox.event_types.asyncapi import asyncapi_document
from django_outbox.event_types.registry import find_event_type
from tests.support.node import npm_package
from tests.support.registries import forget_event_type

pytestmark = pytest.mark.slow

TOPIC = "asyncapi.registered"


class Registered:
    """A customer was registered."""

    schema = {
        "type": "object",
        "properties": {
            "id": {"type": "integer"},
            "email": {"type": "string", "format": "email", "x-gdpr-sensitive": True},
        },
        "required": ["id", "email"],
    }


@pytest.fixture(autouse=True)
def registered():
    event_type(TOPIC)(Registered)
    event_type(TOPIC, version=2)(Registered)
    yield
    forget_event_type(TOPIC, 1)
    forget_event_type(TOPIC, 2)


def official_schema():
    path = npm_package("@asyncapi/specs", "6.11.1") / "schemas" / "3.0.0.json"
    return json.loads(path.read_text())


def test_the_document_is_valid_by_the_official_schema():
    types = [find_event_type(TOPIC, 1), find_event_type(TOPIC, 2)]
    document = asyncapi_document(types, title="Billing", version="1.0.0", exchange="domain.events")
    validator = jsonschema_rs.Draft7Validator(official_schema())
    assert [error.message for error in validator.iter_errors(document)] == []
    assert not validator.is_valid({**document, "channels": [1]}), "the official schema says no, too"


def test_both_versions_stand_in_one_channel_and_personal_members_are_sealed():
    out = StringIO()
    call_command("outbox_asyncapi", "--title", "Billing", stdout=out)
    document = json.loads(out.getvalue())
    assert document["info"]["title"] == "Billing"
    assert set(document["channels"][TOPIC]["messages"]) == {"v1", "v2"}
    message = document["components"]["messages"][f"{TOPIC}.v1"]
    email = message["payload"]["schema"]["properties"]["email"]
    assert email["required"] == ["$jwe"]
    assert message["description"] == "A customer was registered."


class Named:
    schema = {
        "$id": "https://shop.example/customer.json",
        "type": "object",
        "properties": {
            "home": {"$ref": "#/$defs/an%20address"},
            "work": {"$ref": "customer.json#address"},
            "$ref": {"const": {"$ref": "#/nowhere"}},
        },
        "$defs": {"an address": {"$anchor": "address", "type": "string"}},
    }


@pytest.mark.parametrize("topic", ["asyncapi.named", "asyncapi/größe", "asyncapi~50%"])
def test_references_lead_somewhere_in_the_document(topic):
    event_type(topic)(Named)
    try:
        document = asyncapi_document([find_event_type(topic, 1)], title="Shop", version="1.0.0")
    finally:
        forget_event_type(topic, 1)
    validator = jsonschema_rs.Draft7Validator(official_schema())
    assert [error.message for error in validator.iter_errors(document)] == []
    ((key, _),) = document["components"]["messages"].items()
    (channel,) = document["channels"].values()
    assert channel["messages"]["v1"] == {"$ref": f"#/components/messages/{key}"}
    payload = {**document, "$ref": f"#/components/messages/{key}/payload/schema"}
    payloads = jsonschema_rs.Draft202012Validator(payload)
    assert payloads.is_valid({"home": "x", "work": "y", "$ref": {"$ref": "#/nowhere"}})
    assert not payloads.is_valid({"home": 1})
    assert not payloads.is_valid({"work": 1})


def test_a_changed_schema_is_found_against_the_committed_snapshot(tmp_path, monkeypatch):
    snapshot = tmp_path / "event-types.json"
    call_command("outbox_schema", "write", "--snapshot", snapshot, stdout=StringIO())
    call_command("outbox_schema", "check", "--snapshot", snapshot, stdout=StringIO())
    changed = {**Registered.schema, "required": ["id"]}
    forget_event_type(TOPIC, 1)
    monkeypatch.setattr(Registered, "schema", changed)
    event_type(TOPIC)(Registered)
    with pytest.raises(CommandError, match=f"{TOPIC} version 1: /required: 'email' is no longer"):
        call_command("outbox_schema", "check", "--snapshot", snapshot)


def test_a_copy_of_another_services_event_types_is_compared_with_what_it_sends(tmp_path):
    snapshot = tmp_path / "theirs.json"
    call_command("outbox_schema", "write", "--snapshot", snapshot, stdout=StringIO())
    theirs = json.loads(snapshot.read_text())
    # What only one of the two has is nobody's copy.
    snapshot.write_text(json.dumps({TOPIC: theirs[TOPIC], "only.theirs": {"1": {}}}))
    out = StringIO()
    call_command("outbox_schema", "compare", "--snapshot", snapshot, stdout=out)
    assert out.getvalue().endswith(f": {TOPIC}.\n")
    changed = {**theirs[TOPIC]["1"], "required": []}
    snapshot.write_text(json.dumps({TOPIC: {**theirs[TOPIC], "1": changed, "3": {}}}))
    with pytest.raises(CommandError) as refused:
        call_command("outbox_schema", "compare", "--snapshot", snapshot)
    assert f"{TOPIC} version 1: /required: 'id'" in str(refused.value)
    assert f"{TOPIC} version 3: not registered here" in str(refused.value)
    snapshot.write_text('{"only.theirs": {}}')
    with pytest.raises(CommandError, match="No topic of"):
        call_command("outbox_schema", "compare", "--snapshot", snapshot)


def test_a_missing_or_broken_snapshot_is_explained(tmp_path):
    with pytest.raises(CommandError, match="outbox_schema write"):
        call_command("outbox_schema", "check", "--snapshot", tmp_path / "none.json")
    broken = tmp_path / "broken.json"
    broken.write_text("{")
    with pytest.raises(CommandError, match="is not JSON"):
        call_command("outbox_schema", "check", "--snapshot", broken)
