"""Find the fields that a schema with personal fields does not declare, and so could not encrypt.

For ``enqueue()``, an object that has a marked field, at any depth, is closed unless its schema allows
other fields. Consumers never apply this rule, because a newer producer may have added a field.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any, Final

from django_outbox.event_types.schemas import Schema, escape_step, name_matches, unescape_step
from django_outbox.event_types.sensitive_fields import (
    OF_OTHER_ITEMS,
    OF_OTHER_MEMBERS,
    PayloadPosition,
)

_JSON_TYPES: Final = {str: ("string",), int: ("integer", "number"), float: ("integer", "number")}


def undeclared_fields(
    position: PayloadPosition,
    value: Any,
    aliases: Mapping[str, Set[str]],
    may_add: Callable[[Any], bool],
    shown: str = "",
) -> Iterator[tuple[str, str | int | None]]:
    """Yield the container's path and the key of each undeclared field or item in a valid payload.

    The key is None if a text or a number takes the container's place. ``aliases`` has the declared names
    for which each other name stands in the event type's class. Such a name for a marked field is yielded
    even if the schema allows other fields. ``may_add`` says whether the class has added a field's value.
    """
    __traceback_hide__ = True
    if position.marks or not position.marks_below:
        return
    if isinstance(value, dict):
        declared = _declared_names(position, value)
        for name, below in value.items():
            member = position.member(name)
            if name in declared:
                path = f"{shown}/{escape_step(name)}"
                yield from undeclared_fields(member, below, aliases, may_add, path)
            elif _is_marked_alias(position, name, aliases):
                yield shown, name
            elif _allows(position, value, name):
                yield from undeclared_fields(member, below, aliases, may_add, f"{shown}/*")
            # If a marked field is missing, a serializer may have renamed it.
            elif not may_add(below) or _has_marked(position, declared - value.keys()):
                yield shown, name
    elif isinstance(value, list):
        for index, below in enumerate(value):
            item = position.item(index)
            if item.described:
                yield from undeclared_fields(item, below, aliases, may_add, f"{shown}/{index}")
            elif not any(map(_allows_other_items, position.nodes)):
                yield shown, index
    elif type(value) in _JSON_TYPES and not any(_describes(n, value) for n in position.nodes):
        yield shown, None


def is_meant(position: PayloadPosition, value: Any, pointer: str, *, must_declare: bool) -> bool:
    """Return whether the schema declares or allows the payload's field at the JSON pointer.

    An object without ``properties`` may have any field. With ``must_declare``, no other object may.
    """
    __traceback_hide__ = True
    for name in map(unescape_step, pointer.split("/")[1:]):
        if position.marks:
            return True
        if isinstance(value, list):
            position = position.item(int(name))
            value = value[int(name)]
            continue
        member = position.member(name)
        is_described = member.described and name not in position.names
        if not is_described and name not in _declared_names(position, value):
            if not any("properties" in node for node in position.nodes):
                return True
            return not must_declare and _allows(position, value, name)
        position = member
        value = value[name]
    return True


def _declared_names(position: PayloadPosition, value: dict[str, Any]) -> Set[str]:
    """Return the names under ``properties``, except those that only another branch of a union has."""
    __traceback_hide__ = True
    if len(position.nodes) == 1:
        return position.names
    names = {name for name in position.names & value.keys() if position.member(name).marks}
    for node in position.nodes:
        fields = node.get("properties", {})
        if _is_other_branch(node, value):
            # The field that an "if" tests may be declared nowhere else.
            names.update(name for name, field in fields.items() if _is_fixed(field))
        else:
            names.update(fields)
    return names


def _is_fixed(node: Any) -> bool:
    return isinstance(node, Mapping) and ("const" in node or "enum" in node)


def _describes(node: Schema, scalar: Any) -> bool:
    __traceback_hide__ = True
    has_type = any(each in node.get("type", ()) for each in _JSON_TYPES[type(scalar)])
    return has_type or _is_fixed(node) or not node


def _has_marked(position: PayloadPosition, names: Set[str]) -> bool:
    return any(position.member(each).marks_below for each in names)


def _is_marked_alias(position: PayloadPosition, name: str, aliases: Mapping[str, Set[str]]) -> bool:
    return _has_marked(position, position.names.intersection(aliases.get(name, ())))


def _allows(position: PayloadPosition, value: dict[str, Any], name: str) -> bool:
    """Return whether the object may have this field, which is not under ``properties``."""
    __traceback_hide__ = True
    if position.member(name).marks:
        return True
    if position.marking_nodes and all(_is_other_kind(n, value) for n in position.marking_nodes):
        return True
    for node in position.nodes:
        if _is_other_branch(node, value):
            continue
        if name in node.get("required", ()) or _has_any(node, OF_OTHER_MEMBERS):
            return True
        if any(name_matches(pattern, name) for pattern in node.get("patternProperties", ())):
            return True
    return False


def _is_other_branch(node: Schema, value: dict[str, Any]) -> bool:
    """Return whether the object must have matched another branch of a union than this subschema."""
    __traceback_hide__ = True
    return _is_other_kind(node, value) or any(it not in value for it in node.get("required", ()))


def _is_other_kind(node: Schema, value: dict[str, Any]) -> bool:
    """Return whether a field with fixed values, such as a union's tag, rules out this subschema."""
    __traceback_hide__ = True
    for name, field in node.get("properties", {}).items():
        if name in value and isinstance(field, Mapping):
            if "const" in field and value[name] != field["const"]:
                return True
            if "enum" in field and value[name] not in field["enum"]:
                return True
    return False


def _allows_other_items(node: Schema) -> bool:
    is_any_array = "array" in node.get("type", ()) and "prefixItems" not in node
    return is_any_array or _has_any(node, OF_OTHER_ITEMS)


def _has_any(node: Schema, keywords: tuple[str, ...]) -> bool:
    return any(node.get(keyword, False) is not False for keyword in keywords)
