"""Convert kombu queues and exchanges to and from JSON, so that the relay can declare them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

from kombu import Exchange, Queue, binding
from kombu.utils import json

Entity: TypeAlias = Queue | Exchange


def to_text(entities: Iterable[Any]) -> str:
    """Return the queues and exchanges as JSON."""
    return json.dumps(
        [
            {"queue" if isinstance(each, Queue) else "exchange": each.as_dict(recurse=True)}
            for each in entities
        ]
    )


def from_text(text: str) -> tuple[Entity, ...]:
    """Rebuild kombu queues and exchanges from the JSON that ``to_text`` returned."""
    return tuple(
        _queue(each["queue"]) if "queue" in each else Exchange(**each["exchange"])
        for each in json.loads(text)
    )


def _queue(fields: dict[str, Any]) -> Queue:
    bindings = [binding(**_with_exchange(each)) for each in fields["bindings"] or ()]
    return Queue(**{**_with_exchange(fields), "bindings": bindings})


def _with_exchange(fields: dict[str, Any]) -> dict[str, Any]:
    exchange = fields["exchange"]
    return {**fields, "exchange": exchange and Exchange(**exchange)}
