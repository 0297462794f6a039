"""Find the pydantic models, msgspec Structs and dataclasses in a payload.

Their classes may mark fields that the event type does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any

from django_outbox.event_types.schemas import escape_step


def is_model(value: Any) -> bool:
    """Return whether the value is an instance of a pydantic model. This does not import pydantic."""
    return hasattr(type(value), "model_json_schema")


def _is_struct(value: Any) -> bool:
    return hasattr(type(value), "__struct_fields__")


def nested_models(value: Any, tree: Any, pointer: str = "") -> Iterator[tuple[type[Any], Any, str]]:
    """Yield the class, the JSON value and the JSON pointer of each model below ``value``.

    ``tree`` is ``value`` as JSON. A field can hold a subclass, or as ``Any`` a model that its schema does not describe.
    """
    __traceback_hide__ = True
    for key, below in _written_parts(value, tree):
        if isinstance(tree[key], dict | list):
            path = f"{pointer}/{escape_step(str(key))}"
            if is_model(below) or _is_struct(below) or is_dataclass(below):
                yield type(below), tree[key], path
            yield from nested_models(below, tree[key], path)


def _written_parts(value: Any, tree: Any) -> list[tuple[Any, Any]]:
    __traceback_hide__ = True
    if getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    if is_model(value):
        aliases = {name: it.serialization_alias for name, it in type(value).model_fields.items()}
        written = vars(value) | (value.model_extra or {})
        value = {aliases.get(name) or name: below for name, below in written.items()}
    elif _is_struct(value):
        parts = [getattr(value, name) for name in value.__struct_fields__]
        config = value.__struct_config__
        if config.array_like:
            value = parts if config.tag is None else [config.tag, *parts]
        else:
            value = dict(zip(value.__struct_encode_fields__, parts, strict=True))
    elif is_dataclass(value):
        value = {each.name: getattr(value, each.name, None) for each in fields(value)}
    if isinstance(value, dict) and isinstance(tree, dict):
        return [(str(key), below) for key, below in value.items() if str(key) in tree]
    if (
        isinstance(value, list | tuple | set | frozenset)
        and isinstance(tree, list)
        and len(value) == len(tree)
    ):
        return list(enumerate(value))
    return []
