"""Find the fields of a payload that its schema marks as personal or forbidden.

A field is encrypted whenever the schema marks it, whatever its value is. Annotations inside
``allOf``, ``anyOf``, ``oneOf`` and ``if``/``then``/``else`` apply no matter which branch the
payload matches, because encrypting too many fields is safer than encrypting too few.

Registration fails if an annotation would have no effect, or if one branch marks a field and another
branch describes the same field without the annotation.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import Any, cast
from uuid import UUID

from django_outbox.event_types.schemas import (
    Schema,
    escape_step,
    local_reference,
    name_matches,
    position_of,
    unescape_step,
)


class Mark(StrEnum):
    """The schema keywords that mark a field as personal or forbidden.

    A personal field is encrypted. A payload that contains a forbidden field is rejected.
    """

    SENSITIVE = "x-gdpr-sensitive"
    FORBIDDEN = "x-gdpr-forbidden"


@dataclass(slots=True)
class Member:
    """A reference to one field or array item in a payload, through which it can be replaced."""

    pointer: str = field(repr=False)
    container: Any = field(repr=False)
    key: str | int = field(repr=False)
    shown: str = "*"
    """The field's path for errors and logs. Keys that the schema does not declare are shown as
    ``*``, because they may be personal data.
    """
    is_secret: bool = False
    """Whether the field was declared with a pydantic secret type, such as ``SecretStr``."""

    @property
    def value(self) -> Any:
        """The field's value."""
        return self.container[self.key]

    def binding(self, topic: str, message_id: UUID | str) -> dict[str, Any]:
        """Return the topic, message id and path to which this field's ciphertext is bound."""
        return {"topic": topic, "message_id": str(message_id), "pointer": self.pointer}

    def replace(self, value: Any) -> None:
        """Replace the field's value in its payload."""
        self.container[self.key] = value


# The JSON Schema 2020-12 keywords that contain subschemas, grouped by what those describe.

_CONDITIONS = ("if", "then", "else")
#: Keywords whose subschemas describe the same value as the enclosing schema.
_OF_THE_VALUE = ("allOf", "anyOf", "oneOf", *_CONDITIONS, "dependentSchemas")
#: Keywords for the fields that match neither ``properties`` nor ``patternProperties``.
OF_OTHER_MEMBERS = ("additionalProperties", "unevaluatedProperties")
#: Keywords for the array items that follow the items described by ``prefixItems``.
OF_OTHER_ITEMS = ("items", "unevaluatedItems")
_OF_ANYTHING = (
    *_OF_THE_VALUE,
    *("properties", "patternProperties", *OF_OTHER_MEMBERS),
    *("prefixItems", *OF_OTHER_ITEMS),
)
#: The keywords that refer to another part of the schema. A nested ``$id`` is not allowed, so
#: ``$dynamicRef`` has only one possible target and can be treated like ``$ref``.
REFERENCES = ("$ref", "$dynamicRef")
ANCHORS = ("$anchor", "$dynamicAnchor")
#: Keywords whose value is an object keyed by field or definition names, not by keywords.
_NAMED = frozenset(
    {
        "$defs",
        "definitions",
        "dependentRequired",
        "dependentSchemas",
        "patternProperties",
        "properties",
    }
)
#: Keywords whose value is payload data rather than a schema.
_QUOTING = frozenset({"const", "default", "enum", "examples"})
#: Keywords whose result may depend on the plaintext of a personal field. They are left out of the
#: schema that validates the encrypted payload.
_OF_VALUES = frozenset({"not", "contains", "minContains", "maxContains"})


def _subschemas(schema: Schema, keywords: Iterable[str]) -> Iterator[Any]:
    for keyword in keywords:
        held = schema.get(keyword)
        if isinstance(held, list):
            yield from held
        elif keyword in _NAMED and held is not None:
            yield from held.values()
        elif isinstance(held, Mapping):
            # The boolean schemas true and false cannot contain annotations.
            yield held


class SensitiveFields:
    """Finds the fields of a payload that its JSON Schema marks as personal or forbidden.

    :raises ValueError: If an x-gdpr annotation would have no effect, marks the whole payload, or is
        missing from another part of the schema that describes the same field. Also if the schema
        has a nested ``$id`` or a ``$ref`` that does not resolve within it.
    """

    def __init__(self, schema: Schema) -> None:
        self._schema: Schema = _copied(schema)
        self._refuse_nested_ids()
        self._positions: dict[frozenset[int], PayloadPosition] = {}
        self.root = self.position([self._schema])
        self._reached = {id(node) for node in self.reachable([self._schema], _OF_ANYTHING)}
        self._refuse_marks_without_effect()
        if self.root.marks:
            raise ValueError(
                "an x-gdpr annotation cannot be applied to the whole payload. Annotate each"
                " personal field instead."
            )
        self._refuse_half_marked()
        self._refuse_marks_of_other_type()

    def members(self, payload: Any, mark: Mark) -> Iterator[Member]:
        """Yield the payload's fields that the schema marks with ``mark`` (personal or forbidden).

        Fields nested inside a marked field are not yielded separately.
        """
        if mark in self.root.marks_below:
            yield from _walk(self.root, payload, "", "", mark)

    def any(self, mark: Mark) -> bool:
        """Return whether the schema marks any field with ``mark`` (personal or forbidden)."""
        return mark in self.root.marks_below

    @property
    def names(self) -> frozenset[str]:
        """The names of the payload's top-level fields that the schema declares."""
        return self.root.names

    def marked_steps(self) -> set[str]:
        """Return the top-level fields that are or contain a personal or forbidden field.

        Each name is escaped as a segment of a JSON pointer.
        """
        return {step for step, position in self.root.below() if position.marks_below}

    def marked_names(self) -> set[tuple[str, str]]:
        """Return the name of each personal or forbidden field, after that of the field that contains it.

        The first name is empty at the top level. A marked array item counts under its array's name.
        """
        seen: set[tuple[str, str, PayloadPosition]] = set()
        waiting = [("", "", self.root)]
        while waiting:
            parent, name, position = entry = waiting.pop()
            if entry in seen or not position.marks_below:
                continue
            seen.add(entry)
            if position.marks:
                continue
            for step, below in position.below():
                if unescape_step(step) in position.names:
                    waiting.append((name, unescape_step(step), below))
                else:
                    waiting.append((parent, name, below))
        return {(parent, name) for parent, name, position in seen if position.marks and name}

    def cover(self, pointer: str, mark: Mark) -> bool:
        """Return whether the schema puts ``mark`` on the field at the JSON pointer or on a parent."""
        return any(mark in position.marks for position in self._along(pointer))

    def protect(self, pointer: str) -> bool:
        """Return whether the schema marks the field at the JSON pointer, or one of its parents.

        Both annotations count: ``x-gdpr-sensitive`` for a field that is encrypted, and
        ``x-gdpr-forbidden`` for a field that a payload must not contain.
        """
        return any(position.marks for position in self._along(pointer))

    def describe(self, pointer: str) -> bool:
        """Return whether the schema describes the field at the JSON pointer."""
        return pointer != "" and all(position.described for position in self._along(pointer))

    def is_uuid(self, pointer: str) -> bool:
        """Return whether the schema says that the field at the JSON pointer holds a UUID."""
        *_, position = self._along(pointer)
        nodes = self.reachable(position.described, _OF_THE_VALUE)
        return any(node.get("format") == "uuid" for node in nodes)

    def can_select(self, pattern: str) -> bool:
        """Return whether a JSON pointer, in which ``*`` is any name or index, can match a described field.

        A field inside a personal field does not count, because that is encrypted as a whole.
        """
        positions = {self.root}
        for step in pattern.split("/")[1:]:
            plain = [each for each in positions if not each.marks]
            if step == "*":
                nodes = self.reachable((n for each in plain for n in each.described), _OF_THE_VALUE)
                keywords = [each for each in _OF_ANYTHING if each not in _OF_THE_VALUE]
                positions = {
                    self.position([n]) for node in nodes for n in _subschemas(node, keywords)
                }
            else:
                positions = {self._step(each, step) for each in plain}
        return any(each.described for each in positions)

    def wire_schema(self, sealed: Schema, sealed_secret: Schema | None = None) -> dict[str, Any]:
        """Return the schema of the payload as it is sent, with its personal fields encrypted.

        The schema of each personal field is replaced with ``sealed``. If ``sealed_secret`` is
        given, it is used for pydantic secrets instead.

        Rules that could depend on an encrypted value are removed (``not``, ``contains``, and an
        ``if`` that tests a personal field) or relaxed (``oneOf`` becomes ``anyOf``). Those rules
        are checked after the payload is decrypted.
        """
        if not self.any(Mark.SENSITIVE):
            return dict(self._schema)
        schemas = (sealed, sealed_secret or sealed)
        return cast("dict[str, Any]", self._replaced(self._schema, schemas))

    def _replaced(self, value: Any, sealed: tuple[Schema, Schema]) -> Any:
        if isinstance(value, list):
            return [self._replaced(below, sealed) for below in value]
        if not isinstance(value, Mapping):
            return value
        if id(value) in self._reached:
            position = self.position([value])
            if Mark.SENSITIVE in position.marks:
                return deepcopy(dict(sealed[position.is_secret]))
            value = self._without_values(value)
        return {key: self._replaced(below, sealed) for key, below in value.items()}

    def _without_values(self, schema: Schema) -> Schema:
        left_out = set(_OF_VALUES)
        if "if" in schema and self._has_sensitive(schema["if"]):
            left_out.update(_CONDITIONS)
        kept = {key: below for key, below in schema.items() if key not in left_out}
        if any(map(self._has_sensitive, kept.get("oneOf", ()))):
            kept["allOf"] = [*kept.get("allOf", ()), {"anyOf": kept.pop("oneOf")}]
        return kept

    def _has_sensitive(self, schema: Any) -> bool:
        return Mark.SENSITIVE in self.position([schema]).marks_below

    # These methods treat the schema as a graph in which each JSON object is a node.

    def position(self, described: list[Any]) -> PayloadPosition:
        """Return the ``PayloadPosition`` for the subschemas that describe one value in a payload.

        It tells which ``x-gdpr-…`` annotations apply to that value, and leads to the positions of
        its fields and items. Positions are cached because every ``enqueue()`` walks a payload.
        Values with the same subschemas share one, so the size of the cache depends only on the
        schema.
        """
        key = frozenset(map(id, described))
        found = self._positions.get(key)
        if found is None:
            found = self._positions[key] = PayloadPosition(self, described)
        return found

    def reachable(self, nodes: Iterable[Any], keywords: Iterable[str]) -> list[Schema]:
        """Return these subschemas and all that they lead to through ``$ref`` or the given keywords."""
        found: dict[int, Schema] = {}
        waiting = list(nodes)
        while waiting:
            node = waiting.pop()
            if isinstance(node, Mapping) and id(node) not in found:
                found[id(node)] = node
                waiting += _subschemas(node, keywords)
                waiting += [self._resolve(str(node[key])) for key in REFERENCES if key in node]
        return list(found.values())

    def _along(self, pointer: str) -> Iterator[PayloadPosition]:
        position = self.root
        for step in pointer.split("/")[1:]:
            position = self._step(position, step)
            yield position

    def _step(self, position: PayloadPosition, step: str) -> PayloadPosition:
        name = unescape_step(step)
        index = position_of(name)
        items = [] if index is None else position.describing_item(index)
        return self.position(position.describing_member(name) + items)

    def _resolve(self, reference: str) -> Any:
        reference = local_reference(reference, self._schema)
        if not reference.startswith("#"):
            raise ValueError(
                f"$ref {reference!r} refers to another document. Copy the referenced schema into"
                " $defs."
            )
        if reference != "#" and not reference.startswith("#/"):
            for _, node, _ in schema_objects(self._schema):
                if any(node.get(key) == reference[1:] for key in ANCHORS):
                    return node
        else:
            with suppress(LookupError, ValueError):
                found: Any = self._schema
                for name in map(unescape_step, reference.split("/")[1:]):
                    found = found[int(name)] if isinstance(found, list) else found[name]
                return found
        raise ValueError(f"$ref {reference!r} refers to a definition that does not exist.")

    # Checks that run when an event type is registered.

    def _refuse_nested_ids(self) -> None:
        """Refuse a nested ``$id``: references below it would resolve to other schema nodes."""
        for where, node, _ in schema_objects(self._schema):
            if node is not self._schema and isinstance(node.get("$id"), str):
                raise ValueError(
                    f"at '#{where}': a nested schema cannot have its own $id. Remove the"
                    " $id, and refer to the schema by its JSON pointer."
                )

    def _refuse_marks_without_effect(self) -> None:
        """Reject x-gdpr annotations that are misspelt, not boolean, or in an unsupported place."""
        for where, node, is_named in schema_objects(self._schema):
            for key, value in node.items():
                # If the keys are field names, only the value true suggests a misplaced annotation.
                # Any other value is the schema of a field.
                if value is False or (is_named and value is not True):
                    continue
                mark = mark_meant_by(str(key), value)
                if mark is None:
                    continue
                if key != mark:
                    raise ValueError(
                        f"at '#{where}': {key!r} looks like a misspelt annotation and has no"
                        f' effect. Write "{mark}": true, or rename the keyword if it is your'
                        " own."
                    )
                if value is not True:
                    raise ValueError(f"at '#{where}': {mark} must be true or false.")
                if id(node) not in self._reached:
                    raise ValueError(
                        f"at '#{where}': {mark} has no effect in this part of the schema"
                        " (for example under 'not', 'contains' or 'propertyNames', or in an"
                        " unused definition). Annotate the field itself, under 'properties'"
                        " or 'items'."
                    )

    def _refuse_marks_of_other_type(self) -> None:
        """Reject annotations under ``properties`` of an array, or under ``items`` of an object."""
        for where, node, _ in schema_objects(self._schema):
            for kind, wrong, right in (
                ("array", "properties", "items"),
                ("object", "items", "properties"),
            ):
                if id(node) not in self._reached or node.get("type") not in (kind, [kind, "null"]):
                    continue
                has_marks = self.position(list(_subschemas(node, [wrong]))).marks_below
                if has_marks and right not in node:
                    raise ValueError(
                        f"at '#{where}': the x-gdpr annotations under {wrong!r} have no effect,"
                        f" because the type is {kind!r}. Put them under {right!r}."
                    )

    def _refuse_half_marked(self) -> None:
        seen: set[int] = set()
        waiting = [("", self.root)]
        while waiting:
            shown, position = waiting.pop()
            if id(position) in seen:
                continue
            seen.add(id(position))
            each = [self.position([node]).marks for node in position.described]
            for mark in Mark:
                if len({mark in marks for marks in each}) == 2:
                    raise ValueError(
                        f"the field {shown} is marked {mark} in one part of the schema, but"
                        " not in another part that also describes it. Mark it in both."
                    )
            waiting += [(f"{shown}/{step}", below) for step, below in position.below()]


class PayloadPosition:
    """The subschemas that describe one value in a payload, and their x-gdpr annotations."""

    def __init__(self, fields: SensitiveFields, described: list[Any]) -> None:
        self._fields = fields
        self.described = described
        self.nodes = fields.reachable(described, _OF_THE_VALUE)
        # Use a tuple because a set would hash the enum in Python code, which is slow, for every
        # field of every payload.
        self.marks = _marks(self.nodes)
        self._members: dict[str, PayloadPosition] = {}
        self._items: dict[int, PayloadPosition] = {}

    @cached_property
    def marks_below(self) -> tuple[Mark, ...]:
        """The x-gdpr annotations that apply to this field or to any field nested in it."""
        return _marks(self._fields.reachable(self.described, _OF_ANYTHING))

    @cached_property
    def is_secret(self) -> bool:
        """Whether this value was declared with a pydantic secret type, such as ``SecretStr``."""
        return any(node.get("writeOnly") is True for node in self.nodes)

    @cached_property
    def names(self) -> frozenset[str]:
        """The field names that the schema lists under ``properties`` for this value."""
        return frozenset(name for node in self.nodes for name in node.get("properties", ()))

    @cached_property
    def marking_nodes(self) -> list[Schema]:
        """The subschemas of this value that mark one of its fields or items, or something inside those."""
        keywords = [each for each in _OF_ANYTHING if each not in _OF_THE_VALUE]
        return [
            node
            for node in self.nodes
            if self._fields.position(list(_subschemas(node, keywords))).marks_below
        ]

    @cached_property
    def _leading(self) -> int:
        return max((len(node.get("prefixItems", ())) for node in self.nodes), default=0)

    def member(self, name: str) -> PayloadPosition:
        """Return the subschemas and annotations that apply to this object's field ``name``."""
        found = self._members.get(name)
        if found is None:
            found = self._fields.position(self.describing_member(name))
            if name in self.names:
                self._members[name] = found
        return found

    def item(self, index: int) -> PayloadPosition:
        """Return the subschemas and annotations that apply to this array's item at ``index``."""
        index = min(index, self._leading)  # All items after prefixItems share one position.
        found = self._items.get(index)
        if found is None:
            found = self._items[index] = self._fields.position(self.describing_item(index))
        return found

    def describing_member(self, name: str) -> list[Any]:
        """Return the schema nodes that describe the field with this name."""
        found: list[Any] = []
        for node in self.nodes:
            members, patterns = node.get("properties", {}), node.get("patternProperties", {})
            named = [members[name]] if name in members else []
            named += [below for pattern, below in patterns.items() if name_matches(pattern, name)]
            found += named or _subschemas(node, OF_OTHER_MEMBERS)
        return found

    def describing_item(self, index: int) -> list[Any]:
        """Return the schema nodes that describe the array item at this index."""
        found: list[Any] = []
        for node in self.nodes:
            leading = node.get("prefixItems", ())
            found += [leading[index]] if index < len(leading) else _subschemas(node, OF_OTHER_ITEMS)
        return found

    def below(self) -> Iterator[tuple[str, PayloadPosition]]:
        """Yield a pair for each field or array item that the schema describes inside this value.

        The pair holds the path segment to show in error messages and the ``PayloadPosition``.
        """
        yield from ((escape_step(name), self.member(name)) for name in self.names)
        yield from ((str(index), self.item(index)) for index in range(self._leading + 1))
        patterns = _subschemas_of_all(self.nodes, ("patternProperties",))
        yield from (("*", self._fields.position([below])) for below in patterns)
        yield "*", self._fields.position(_subschemas_of_all(self.nodes, OF_OTHER_MEMBERS))


def _subschemas_of_all(nodes: Iterable[Schema], keywords: Iterable[str]) -> list[Any]:
    return [below for node in nodes for below in _subschemas(node, keywords)]


def _marks(nodes: Iterable[Schema]) -> tuple[Mark, ...]:
    return tuple(mark for mark in Mark if any(node.get(mark) is True for node in nodes))


def _walk(
    position: PayloadPosition, value: Any, pointer: str, shown: str, mark: Mark
) -> Iterator[Member]:
    """Yield the fields inside ``value`` that have the annotation ``mark``, at any depth.

    ``pointer`` is the path of ``value``. ``shown`` is the same path for error messages, with ``*``
    in place of keys that the schema does not declare.
    """
    __traceback_hide__ = True
    if not isinstance(value, dict | list):
        return
    is_array = isinstance(value, list)
    key: Any
    for key, below in value.items() if isinstance(value, dict) else enumerate(value):
        found = position.item(key) if is_array else position.member(key)
        if mark in found.marks_below:
            step = f"/{key if is_array else escape_step(key)}"
            seen = shown + (step if is_array or key in position.names else "/*")
            if mark in found.marks:
                yield Member(pointer + step, value, key, seen, found.is_secret)
            else:
                yield from _walk(found, below, pointer + step, seen, mark)


def _copied(schema: Any) -> Any:
    """Return a deep copy without shared objects, so that ``id()`` identifies each node."""
    if isinstance(schema, Mapping):
        return {key: _copied(below) for key, below in schema.items()}
    if isinstance(schema, list | tuple):
        return [_copied(below) for below in schema]
    return schema


def schema_objects(
    value: Any, pointer: str = "", *, is_named: bool = False
) -> Iterator[tuple[str, dict[str, Any], bool]]:
    """Yield every dictionary in a JSON Schema, except example data and other literal values.

    Each result is a tuple of the object's JSON pointer, the object, and whether its keys are names
    rather than keywords.
    """
    if isinstance(value, dict):
        yield pointer, value, is_named
        for key, below in value.items():
            if is_named or key not in _QUOTING:
                where = f"{pointer}/{escape_step(str(key))}"
                yield from schema_objects(below, where, is_named=not is_named and key in _NAMED)
    elif isinstance(value, list):
        for index, below in enumerate(value):
            yield from schema_objects(below, f"{pointer}/{index}")


# Detection of misspelt annotations, which would otherwise leave a field unencrypted.

#: Values which suggest that a keyword was meant to turn an annotation on.
_YES = frozenset({"true", "1", "yes", "on", "y"})


def mark_meant_by(keyword: str, value: object) -> Mark | None:
    """Return the x-gdpr annotation that a keyword spells or misspells, or None if it is neither.

    A similar keyword counts as a misspelling only if its value means "yes". For example,
    ``"x-gdpr-sensitivity": "high"`` is treated as a custom keyword of the project.
    """
    if keyword in _BY_KEYWORD:
        return _BY_KEYWORD[keyword]
    letters = _letters(keyword)
    # Other tools define keywords such as "x-sensitive", so a misspelling must contain at least
    # three of the letters in "gdpr".
    if str(value).lower() not in _YES or len({*letters} & {*"gdpr"}) < 3:
        return None
    close = difflib.get_close_matches(letters, _BY_LETTERS, n=1, cutoff=0.8)
    return _BY_LETTERS[close[0]] if close else None


def _letters(keyword: str) -> str:
    return "".join(filter(str.isalnum, keyword.lower()))


_BY_KEYWORD = {mark.value: mark for mark in Mark}
_BY_LETTERS = {_letters(mark): mark for mark in Mark}
