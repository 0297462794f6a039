"""Build an instance of an event type's class from a payload that has ``Erased`` fields.

``Erased`` is the marker that replaces the personal fields of an erased person. pydantic and msgspec
would reject it, because it is not a valid date or e-mail address, for example. The objects that
contain a marker are therefore assembled here, without running their validators. Every part of the
payload that contains no marker is still converted by the class's own library.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin

from django_outbox.encryption.subjects import Erased
from django_outbox.event_types.adapters import UnreadablePayload, reading_library

#: Wrappers whose first argument is the real type. They may come from ``typing_extensions``.
_QUALIFIERS = frozenset({"Annotated", "Required", "NotRequired", "ReadOnly", "Final"})


class _Field(NamedTuple):
    name: str
    #: The field's name in JSON.
    written: str
    declared: Any
    #: A function that returns the field's default value, or None if the field has no default.
    default: Callable[[], Any] | None


def instance_with_erased(kind: Any, payload: Any) -> Any:
    """Convert a payload that contains ``Erased`` values to an instance of the class ``kind``.

    Raise ``UnreadablePayload`` if the rest of the payload does not fit the class.
    """
    __traceback_hide__ = True
    return _Builder(reading_library(kind).read).build(kind, payload)


def with_erased(kind: Any, payload: Any) -> Any:
    """Return the payload for a library to convert to ``kind``, or the instance if it has markers."""
    __traceback_hide__ = True
    return instance_with_erased(kind, payload) if _contains_erased(payload) else payload


class _Builder:
    def __init__(self, read: Callable[[Any, str], Any]) -> None:
        self._read = read

    def build(self, declared: Any, value: Any) -> Any:
        """Convert a part of the payload to its declared type, leaving ``Erased`` values unchanged."""
        __traceback_hide__ = True
        if isinstance(value, Erased):
            return value
        if not _contains_erased(value):
            return self._read(declared, json.dumps(value))
        declared = _bare(declared)
        kind, arguments = get_origin(declared) or declared, get_args(declared)
        if kind in (typing.Union, types.UnionType):
            for alternative in arguments:
                with suppress(UnreadablePayload):
                    return self.build(alternative, value)
            raise UnreadablePayload("")
        if kind in (Any, object) or not isinstance(kind, type):
            return value
        fields = list(_fields(kind, arguments))
        if fields:
            return self._object(kind, fields, value)
        return self._collection(kind, arguments, value)

    def _collection(self, kind: Any, arguments: tuple[Any, ...], value: Any) -> Any:
        __traceback_hide__ = True
        if isinstance(value, dict) and issubclass(kind, Mapping):
            key_type, item_type = arguments or (str, Any)
            keys = self._read(dict[key_type, None], json.dumps(dict.fromkeys(value)))  # type: ignore[valid-type]  # known at run time
            items = [self.build(item_type, each) for each in value.values()]
            return dict(zip(keys, items, strict=True))
        if not isinstance(value, list) or issubclass(kind, str | bytes | Mapping):
            raise UnreadablePayload("")
        is_fixed = kind is tuple and len(arguments) == len(value) and ... not in arguments
        item_types = arguments if is_fixed else [(*arguments, Any)[0]] * len(value)
        items = list(map(self.build, item_types, value, strict=True))
        if kind is tuple:  # A set stays a list, because a marker cannot be hashed.
            return tuple(items)
        if not hasattr(kind, "__iter__"):
            raise UnreadablePayload("")
        return items

    def _object(self, kind: Any, fields: list[_Field], value: Any) -> Any:
        __traceback_hide__ = True
        if getattr(kind, "__pydantic_root_model__", False):
            return kind.model_construct(self.build(fields[0].declared, value))
        given, values = _by_written_name(kind, fields, value), {}
        for each in fields:
            if each.written in given:
                try:
                    values[each.name] = self.build(each.declared, given[each.written])
                except UnreadablePayload:
                    raise UnreadablePayload(each.written) from None
            elif each.default is not None:
                values[each.name] = each.default()
            elif each.name not in getattr(kind, "__optional_keys__", ()):
                raise UnreadablePayload(each.written)
        return _assembled(kind, values)


def _contains_erased(value: Any) -> bool:
    # This avoids the module sealing, which needs the models. Event types may be declared before those are loaded.
    __traceback_hide__ = True
    if isinstance(value, dict | list):
        return any(map(_contains_erased, value.values() if isinstance(value, dict) else value))
    return isinstance(value, Erased)


def _bare(declared: Any) -> Any:
    """Return the type inside ``Annotated``, ``Required``, a type alias or a similar wrapper."""
    while True:
        origin = get_origin(declared)
        if origin is Annotated or getattr(origin, "__name__", None) in _QUALIFIERS:
            declared = get_args(declared)[0]
        elif type(declared).__name__ == "TypeAliasType":
            declared = declared.__value__
        elif isinstance(declared, typing.NewType):
            declared = declared.__supertype__
        else:
            return declared


def _by_written_name(kind: Any, fields: list[_Field], value: Any) -> Mapping[str, Any]:
    """Return an object's field values, keyed by the names that the fields have in JSON.

    A named tuple or an array-like msgspec Struct arrives as a JSON array, and is converted.
    """
    __traceback_hide__ = True
    config = getattr(kind, "__struct_config__", None)
    names = [each.written for each in fields]
    is_tagged = config is not None and config.tag is not None
    if isinstance(value, list) and (issubclass(kind, tuple) or (config and config.array_like)):
        value = dict(
            zip([config.tag_field, *names] if config and is_tagged else names, value, strict=False)
        )
    if not isinstance(value, dict):
        raise UnreadablePayload("")
    if config and is_tagged and value.get(config.tag_field, config.tag) != config.tag:
        raise UnreadablePayload(config.tag_field)
    return value


def _fields(kind: Any, arguments: tuple[Any, ...]) -> Iterator[_Field]:
    """Yield the fields of a class, with its type parameters replaced by ``arguments``."""
    bound = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    for each in _declared_fields(kind):
        declared = each.declared
        if isinstance(declared, TypeVar):
            declared = bound.get(declared, Any)
        elif get_origin(declared) and (parameters := getattr(declared, "__parameters__", ())):
            declared = declared[tuple(bound.get(parameter, Any) for parameter in parameters)]
        yield each._replace(declared=declared)


def _declared_fields(kind: Any) -> Iterator[_Field]:
    if hasattr(kind, "__pydantic_fields__"):
        for name, info in kind.__pydantic_fields__.items():
            default = None if info.is_required() else _default(info.default, info.default_factory)
            yield _Field(name, info.serialization_alias or name, info.rebuild_annotation(), default)
    elif hasattr(kind, "__struct_fields__"):
        for info in sys.modules["msgspec"].structs.fields(kind):
            default = None if info.required else _default(info.default, info.default_factory)
            yield _Field(info.name, info.encode_name, info.type, default)
    elif dataclasses.is_dataclass(kind):
        hints = typing.get_type_hints(kind, include_extras=True)
        for field in dataclasses.fields(kind):
            is_required = field.default is field.default_factory is dataclasses.MISSING
            default = None if is_required else _default(field.default, field.default_factory)
            yield _Field(field.name, field.name, hints[field.name], default)
    elif hasattr(kind, "__attrs_attrs__"):
        hints = typing.get_type_hints(kind, include_extras=True)
        for info in kind.__attrs_attrs__:
            is_required = info.default is sys.modules["attr"].NOTHING
            factory = getattr(info.default, "factory", None)
            default = None if is_required else _default(info.default, factory)
            yield _Field(info.name, info.name, hints.get(info.name, Any), default)
    elif hasattr(kind, "__total__") or hasattr(kind, "_fields"):  # A TypedDict or a NamedTuple.
        defaults = getattr(kind, "_field_defaults", {})
        for name, declared in typing.get_type_hints(kind, include_extras=True).items():
            default = _default(defaults[name], None) if name in defaults else None
            yield _Field(name, name, declared, default)


def _default(value: Any, factory: Any) -> Callable[[], Any]:
    return factory if callable(factory) else lambda: value


def _assembled(kind: Any, values: dict[str, Any]) -> Any:
    """Create an instance with these values, without validating them."""
    __traceback_hide__ = True
    if hasattr(kind, "model_construct"):
        return kind.model_construct(**values)
    if issubclass(kind, dict | tuple):
        return kind(**values)
    if hasattr(kind, "__struct_fields__"):
        return _without_post_init(kind)(**values)
    instance = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(instance, name, value)  # The class may be frozen.
    return instance


@cache
def _without_post_init(kind: Any) -> Any:
    """Return a variant of a msgspec Struct class whose ``__post_init__()`` does nothing.

    That method might reject ``Erased`` values, and a Struct cannot be created without calling its
    constructor. A class that has no such method is returned unchanged.
    """
    if not hasattr(kind, "__post_init__"):
        return kind
    body = {"__post_init__": lambda self: None, "__module__": kind.__module__}
    return type(kind)(kind.__name__, (kind,), body)
