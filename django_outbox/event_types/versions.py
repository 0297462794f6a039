"""Recognise a dict that was written for a later version of its event type.

As version 1, it would be upcast, and the upcaster would replace its new fields with their defaults.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django_outbox.event_types.registry import find_event_type, latest_version
from django_outbox.event_types.schemas import escape_step
from django_outbox.event_types.sensitive_fields import PayloadPosition
from django_outbox.exceptions import InvalidSchemaVersion


def refuse_later_fields(topic: str, payload: dict[Any, Any]) -> None:
    """Raise ``InvalidSchemaVersion`` if the payload has a field that only a version after 1 declares."""
    __traceback_hide__ = True
    first = find_event_type(topic, 1)
    if first is None:
        return
    for version in range(latest_version(topic) or 1, 1, -1):
        if later := find_event_type(topic, version):
            roots = (first.sensitive_fields.root, later.sensitive_fields.root)
            for field in _new_fields(*roots, payload, ""):
                raise InvalidSchemaVersion(
                    topic,
                    "schema_version",
                    f"is missing, and the payload has {field}, which version {version} declares and"
                    f" version 1 does not. Pass schema_version={version}, or 1 if that is meant.",
                )


def _new_fields(
    first: PayloadPosition, later: PayloadPosition, value: Any, pointer: str
) -> Iterator[str]:
    __traceback_hide__ = True
    if isinstance(value, dict) and first.names:
        for name in sorted(later.names & value.keys()):
            path = f"{pointer}/{escape_step(name)}"
            if name in first.names:
                yield from _new_fields(first.member(name), later.member(name), value[name], path)
            else:
                yield path
    elif isinstance(value, list | tuple) and first.item(0).described:
        for index, item in enumerate(value):
            yield from _new_fields(first.item(index), later.item(index), item, f"{pointer}/{index}")
