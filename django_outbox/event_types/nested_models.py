"""Find the pydantic models, msgspec Structs, dataclasses and pydantic secrets in a payload.

Their classes may mark values that the event type does not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any, Final

from django_outbox.event_types.schemas import escape_step

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def is_model(value: Any) -> bool:
    """Return whether the value is an instance of a pydantic model. This does not import pydantic."""
    return hasattr(type(value), "model_json_schema")


def _is_struct(value: Any) -> bool:
    return hasattr(type(value), "__struct_fields__")


def is_secret(value: Any) -> bool:
    """Return whether the value is one of pydantic's secrets, such as a ``SecretStr``."""
    return hasattr(type(value), "get_secret_value")


def nested_instances(value: Any, tree: Any, pointer: str = "") -> Iterator[tuple[Any, Any, str]]:
    """Yield each model and each secret below ``value``, with its JSON value and its JSON pointer.

    ``tree`` is ``value`` as JSON. A field can hold a subclass, or as ``Any`` a model that its schema does not describe.
    """
    __traceback_hide__ = True
    for key, below in _written_parts(value, tree):
        if type(below) in _SCALARS:
            continue
        path = f"{pointer}/{escape_step(str(key))}"
        if is_secret(below):
            yield below, tree[key], path
        elif isinstance(tree[key], dict | list):
            if is_model(below) or _is_struct(below) or is_dataclass(below):
                yield below, tree[key], path
            yield from nested_instances(below, tree[key], path)


def _written_parts(value: Any, tree: Any) -> list[tuple[Any, Any]]:
    __traceback_hide__ = True
    if getattr(type(value), "__pydantic_root_model__", False):
        value = value.root
    if is_model(value):
        aliases = {name: it.serialization_alias for name, it in type(value).model_fields.items()}
        written = vars(value) | (value.model_extra or {})
        for name, computed in type(value).model_computed_fields.items():
            aliases[name] = computed.alias
            written[name] = getattr(value, name)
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
    if isinstance(value, Mapping) and isinstance(tree, dict):
        return [(str(key), below) for key, below in value.items() if str(key) in tree]
    if isinstance(value, Collection) and isinstance(tree, list) and len(value) == len(tree):
        return list(enumerate(value))
    return []
