"""Generate the AsyncAPI document for the event types, and detect breaking schema changes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any
from urllib.parse import quote

from django_outbox.event_types.registry import SEALED_MEMBER, EventType
from django_outbox.event_types.schemas import Schema, escape_step, local_reference
from django_outbox.event_types.sensitive_fields import ANCHORS, REFERENCES, Mark, schema_objects

# The AsyncAPI 3.0 document of all registered event types (asyncapi.com/docs/reference/specification/v3.0.0).

_JSON_SCHEMA = "application/schema+json;version=draft-2020-12"

#: The JSON Schema of a message's headers, which are CloudEvents attributes and extensions (see
#: docs/reference/wire-format.md).
_HEADERS: Mapping[str, Any] = {
    "type": "object",
    "required": ["ce-specversion", "ce-id", "ce-source", "ce-type", "ce-time"],
    "properties": {
        "ce-specversion": {"const": "1.0"},
        "ce-id": {"type": "string", "format": "uuid", "description": "The message id."},
        "ce-source": {"type": "string"},
        "ce-type": {"type": "string", "description": "The topic."},
        "ce-subject": {"type": "string", "description": "The aggregate's id."},
        "ce-time": {"type": "string", "format": "date-time"},
        "ce-dataschema": {"type": "string"},
        "ce-partitionkey": {"type": "string"},
        "ce-sequence": {"type": "string", "pattern": "^-?[0-9]+$"},
        "ce-correlationid": {"type": "string"},
        "ce-causationid": {"type": "string"},
        "ce-schemaversion": {"type": "string"},
        "ce-aggregatetype": {"type": "string"},
        "traceparent": {"type": "string"},
        "tracestate": {"type": "string"},
    },
}


def asyncapi_document(
    event_types: list[EventType], *, title: str, version: str, exchange: str = ""
) -> dict[str, Any]:
    """Return the AsyncAPI document for the event types, as JSON-compatible Python objects.

    ``exchange`` is the topic exchange to name in the AMQP bindings. The payload schemas describe
    messages as they are sent, so each personal field appears in its encrypted form.
    """
    channels: dict[str, Any] = {}
    operations: dict[str, Any] = {}
    messages: dict[str, Any] = {}
    for event_type in event_types:
        topic, name = event_type.topic, _key(event_type.topic)
        key = f"{name}.v{event_type.version}"
        messages[key] = _message(event_type, f"/components/messages/{key}")
        channel = channels.setdefault(name, _channel(topic, exchange))
        channel["messages"][f"v{event_type.version}"] = {"$ref": f"#/components/messages/{key}"}
        operations[f"publish.{name}"] = {
            "action": "send",
            "channel": {"$ref": f"#/channels/{name}"},
        }
    return {
        "asyncapi": "3.0.0",
        "info": {"title": title, "version": version},
        "defaultContentType": "application/json",
        "channels": channels,
        "operations": operations,
        "components": {
            "messages": messages,
            "schemas": {"headers": {"schemaFormat": _JSON_SCHEMA, "schema": dict(_HEADERS)}},
        },
    }


def _key(topic: str) -> str:
    """Return the topic as an AsyncAPI key, replacing the characters that keys cannot contain."""
    return re.sub(r"[^A-Za-z0-9._-]", lambda found: f"_{ord(found[0]):x}_", topic)


def _channel(topic: str, exchange: str) -> dict[str, Any]:
    channel: dict[str, Any] = {"address": topic, "messages": {}}
    if exchange:
        channel["bindings"] = {
            "amqp": {
                "is": "routingKey",
                "exchange": {"name": exchange, "type": "topic", "durable": True},
                "bindingVersion": "0.3.0",
            }
        }
    return channel


def _message(event_type: EventType, pointer: str) -> dict[str, Any]:
    message: dict[str, Any] = {
        "name": event_type.topic,
        "title": f"{event_type.topic}, version {event_type.version}",
        "contentType": "application/json",
        "headers": {"$ref": "#/components/schemas/headers"},
        "payload": {
            "schemaFormat": _JSON_SCHEMA,
            "schema": _embedded(wire_schema(event_type), f"{pointer}/payload/schema"),
        },
        "bindings": {
            "amqp": {"messageType": event_type.topic, "bindingVersion": "0.3.0"},
            "kafka": {"key": {"type": "string"}, "bindingVersion": "0.5.0"},
        },
    }
    if event_type.description:
        message["description"] = event_type.description
    return message


def _embedded(schema: Schema, pointer: str) -> dict[str, Any]:
    """Return a copy of the schema that can be embedded at ``pointer`` in a larger document.

    References are rewritten to start at the document's root. ``$id`` is removed because it would
    change how they resolve. Anchors are removed because another schema in the document may use the
    same names.
    """
    made = deepcopy(dict(schema))
    nodes = [(where, node) for where, node, is_named in schema_objects(made) if not is_named]
    anchors = {
        f"#{node[key]}": f"#{where}" for where, node in nodes for key in ANCHORS if key in node
    }
    for _, node in nodes:
        for key in REFERENCES:
            if key in node:
                target = local_reference(node.pop(key), schema)
                target = anchors.get(target, target).removeprefix("#")
                node["$ref"] = "#" + quote(pointer + target, safe="/$~!&'()*+,;=:@")
    for _, node in nodes:
        for key in ("$id", *ANCHORS):
            node.pop(key, None)
    return made


def wire_schema(event_type: EventType) -> dict[str, Any]:
    """Return the schema of the payload as it is sent, with each personal field encrypted."""
    sealed = {
        **SEALED_MEMBER,
        "description": (
            "Encrypted: the JSON value of this field as a JWE (RFC 7516), using A256KW and A256GCM."
        ),
        Mark.SENSITIVE.value: True,
    }
    return event_type.sensitive_fields.wire_schema(sealed)


# Detection of breaking changes to a published schema.
#
# The rule is deliberately strict. Old messages may still be in queues, and old consumers may still
# receive new messages. A published version may therefore change in only two ways: its documentation
# may change, and it may gain optional fields if it already allowed unknown fields. Any other change
# needs a new version.

#: Keywords that do not affect which payloads are valid.
_ANNOTATIONS = frozenset(
    {"title", "description", "examples", "default", "$comment", "deprecated", "$id", "$schema"}
)
#: Keywords whose value maps names to schemas.
_NAMED = frozenset({"properties", "patternProperties", "$defs", "dependentSchemas"})
#: Keywords whose value is a list of schemas.
_LISTED = frozenset({"allOf", "anyOf", "oneOf", "prefixItems"})

Snapshot = Mapping[str, Mapping[str, Any]]


def snapshot(event_types: list[EventType]) -> dict[str, dict[str, Any]]:
    """Return a snapshot of the schemas, ``{topic: {version: schema}}``, to detect later changes."""
    taken: dict[str, dict[str, Any]] = {}
    for event_type in event_types:
        taken.setdefault(event_type.topic, {})[str(event_type.version)] = dict(event_type.schema)
    return taken


def breaking_changes(old: Snapshot, new: Snapshot) -> list[str]:
    """Compare two snapshots of the schemas, and describe each change that is not compatible."""
    found: list[str] = []
    for topic, versions in sorted(old.items()):
        for version, schema in sorted(versions.items()):
            now = new.get(topic, {}).get(version)
            name = f"{topic} version {version}"
            if now is None:
                found.append(
                    f"{name}: removed, but messages in this version may still be waiting for"
                    " delivery"
                )
            else:
                found += [f"{name}: {change}" for change in _changes(schema, now, "")]
    return found


def incompatibilities(copies: Snapshot, published: Snapshot) -> list[str]:
    """Describe how the schemas that another service has ``published`` differ from our ``copies``.

    Return one text for each difference that can break a consumer. Topics that appear in only one of
    the two snapshots are ignored, because each service also has topics of its own.
    """
    found: list[str] = []
    for topic in sorted(copies.keys() & published.keys()):
        for version, schema in sorted(published[topic].items()):
            name = f"{topic} version {version}"
            if version not in copies[topic]:
                found.append(f"{name}: not registered here, so this service rejects its messages")
            else:
                found += [
                    f"{name}: {each}" for each in _changes(copies[topic][version], schema, "")
                ]
    return found


def _changes(old: Any, new: Any, pointer: str) -> Iterator[str]:
    if not isinstance(old, Mapping) or not isinstance(new, Mapping):
        if old != new:
            yield f"{pointer or '/'}: changed"
        return
    for keyword in sorted((set(old) | set(new)) - _ANNOTATIONS):
        at = f"{pointer}/{keyword}"
        if keyword == "properties":
            yield from _property_changes(old, new, at)
        elif keyword == "required":
            yield from _required_changes(old.get(keyword, []), new.get(keyword, []), at)
        elif keyword == "additionalProperties" and _is_open(old) and _is_open(new):
            continue  # Writing out the default changes only what enqueue() accepts.
        elif keyword not in old:
            yield f"{at}: added"
        elif keyword not in new:
            yield f"{at}: removed"
        elif keyword in _NAMED:
            if keyword != "$defs":  # A definition has no effect until something refers to it.
                for name in sorted(set(new[keyword]) - set(old[keyword])):
                    yield f"{at}/{escape_step(name)}: added"
            yield from _named_changes(old[keyword], new[keyword], at)
        elif keyword in _LISTED and len(old[keyword]) == len(new[keyword]):
            for position, schema in enumerate(old[keyword]):
                yield from _changes(schema, new[keyword][position], f"{at}/{position}")
        elif keyword in ("const", "dependentRequired"):  # Their keys are not keywords.
            if old[keyword] != new[keyword]:
                yield f"{at}: changed"
        else:
            yield from _changes(old[keyword], new[keyword], at)


def _is_open(schema: Mapping[str, Any]) -> bool:
    return schema.get("additionalProperties", schema.get("unevaluatedProperties", True)) is True


def _property_changes(old: Mapping[str, Any], new: Mapping[str, Any], at: str) -> Iterator[str]:
    before, after = old.get("properties", {}), new.get("properties", {})
    closed = old.get("additionalProperties", old.get("unevaluatedProperties", True)) is False
    for name in sorted(set(after) - set(before)):
        if closed:
            yield (
                f"{at}/{escape_step(name)}: added, but the published schema does not allow"
                " additional fields"
            )
    yield from _named_changes(before, after, at)


def _named_changes(old: Mapping[str, Any], new: Mapping[str, Any], at: str) -> Iterator[str]:
    for name in sorted(old):
        if name not in new:
            yield f"{at}/{escape_step(name)}: removed"
        else:
            yield from _changes(old[name], new[name], f"{at}/{escape_step(name)}")


def _required_changes(old: list[str], new: list[str], at: str) -> Iterator[str]:
    for name in sorted(set(new) - set(old)):
        yield (
            f"{at}: {name!r} is now required, but messages without it may still be waiting for"
            " delivery"
        )
    for name in sorted(set(old) - set(new)):
        yield f"{at}: {name!r} is no longer required, but consumers may rely on it"
