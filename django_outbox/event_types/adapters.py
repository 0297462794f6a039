"""Support for event types defined as pydantic models, msgspec Structs or dataclasses.

The library that generates a class's schema also serialises its instances. The stored payload
therefore matches the schema, and the class can read it back. Both libraries are optional. Each is
imported only if one of the project's classes needs it.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import re
import sys
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import cache, partial
from importlib.util import find_spec
from typing import Any, ClassVar, Protocol

from django_outbox.event_types.nested_models import is_secret
from django_outbox.event_types.schemas import Schema, escape_step
from django_outbox.event_types.sealed_member import BodyEncoder
from django_outbox.event_types.sensitive_fields import Mark, SensitiveFields, mark_meant_by

#: A temporary JSON Schema keyword that flags fields such as pydantic's ``SecretStr`` during schema
#: generation, so that they can then be annotated as personal.
_MARKER = "x-django-outbox-secret"

_IsProtected = Callable[[str], bool]
"""A function that returns whether the field at a JSON pointer is encrypted or forbidden."""


class _PydanticModel(Protocol):
    @property
    def model_fields_set(self) -> set[str]: ...


class _MsgspecStruct(Protocol):
    __struct_fields__: ClassVar[tuple[str, ...]]


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


#: An instance of a class that ``@event_type`` can register, as type checkers recognise it.
type EventInstance = _PydanticModel | _MsgspecStruct | _Dataclass


class UnreadablePayload(ValueError):
    """Raised if a payload cannot be converted to an instance of its event type's class.

    ``field`` names the part of the payload that was rejected, and is empty if that is unknown. It
    may be a dictionary key from the payload, so it can contain personal data.
    """

    def __init__(self, field: str) -> None:
        super().__init__()
        self.field = field


def schema_of(definition: type[Any]) -> Schema:
    """Return the class's ``schema`` attribute, or else a JSON Schema generated from its fields.

    Raise ``ValueError`` if the class has no such attribute and no schema can be generated.
    """
    return definition.schema if has_schema(definition) else _read(definition)[1]


def has_schema(definition: type[Any]) -> bool:
    """Return whether the class defines a JSON Schema in its ``schema`` attribute."""
    return isinstance(getattr(definition, "schema", None), dict)


def plain_payload(payload: Any, is_protected: _IsProtected = lambda _: True) -> Any:
    """Convert a pydantic model, msgspec Struct or dataclass instance to JSON-compatible objects.

    Any other payload is returned unchanged. A pydantic secret, such as a ``SecretStr``, is written
    with its real value. That is an error unless ``is_protected(pointer)`` confirms that the field
    is encrypted or forbidden.

    :raises ValueError: If the payload cannot be serialised. The error names the field, but never
        includes its value.
    """
    __traceback_hide__ = True
    kind: Any = type(payload)
    write = _writer(kind)
    if write is None:
        return payload
    try:
        return write(payload, is_protected)
    except _UnprotectedSecret as error:
        reason = str(error)
    except Exception as error:
        # An exception from a library or a custom serializer may contain the value, so report only
        # the exception's type.
        reason = f"{_unwritable(write, payload)} cannot be written ({type(error).__name__})."
        if isinstance(error, UnicodeDecodeError):
            reason += (
                ' Configure the model with ser_json_bytes="base64" and val_json_bytes="base64".'
            )
    raise ValueError(reason)


def instance_reader(kind: Any) -> Callable[[str], Any]:
    """Return a function that builds an instance of the class ``kind`` from JSON text.

    The function uses the library that serialises the class, and raises ``UnreadablePayload`` if the
    text does not fit the class.

    :raises ValueError: If the class is not a pydantic model, a msgspec Struct or a dataclass, or
        cannot read its own serialised instances.
    """
    return _reader(kind)


@cache
def _reader(kind: Any) -> Callable[[str], Any]:
    if not (_is_pydantic(kind) or _is_msgspec(kind) or dataclasses.is_dataclass(kind)):
        raise ValueError(
            f"{kind.__qualname__} is not a pydantic model, a msgspec Struct or a dataclass,"
            " so the payload cannot be converted to an instance. Pass the topic instead of"
            " the class, and read message.payload."
        )
    if not (_is_pydantic(kind) or _is_msgspec(kind) or _installed_libraries()):
        raise ValueError(
            f"{kind.__qualname__} is a dataclass, and converting a payload to an instance of it"
            " needs msgspec or pydantic. Install one of them, or pass the topic instead of the"
            " class and read message.payload."
        )
    library = reading_library(kind)
    if library.name == "pydantic":
        for each in _classes_within(kind, set()):
            _refuse_one_way_fields(each)
    return partial(library.read, kind)


@cache
def reading_library(kind: Any) -> _Library:
    """Return the library, pydantic or msgspec, that reads the class and each of its parts."""
    return _read(kind)[0] if dataclasses.is_dataclass(kind) else _libraries(kind)[0]


def _refuse_one_way_fields(kind: type[Any]) -> None:
    """Raise ``ValueError`` for a field that pydantic serialises but cannot read back."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators and any(
        each.info.mode != "after" for each in decorators.model_validators.values()
    ):
        return  # A custom validator decides which fields are read.
    if decorators and decorators.computed_fields and config.get("extra") == "forbid":
        raise ValueError(
            f'{kind.__name__} writes computed fields, but extra="forbid" rejects them when'
            " the payload is read. Remove the computed fields or that option."
        )
    for name, field in getattr(kind, "__pydantic_fields__", {}).items():
        written, alias = field.serialization_alias or name, field.validation_alias or name
        read = list(getattr(alias, "choices", [alias]))
        if by_name:
            read.append(name)
        if written not in read and field.exclude is not True:
            raise ValueError(
                f"{kind.__name__}.{name} is written as {written!r}, but is not read by that name."
                f" Declare it with alias={written!r}."
            )


def aliases_of(definition: type[Any]) -> dict[str, set[str]]:
    """Return the other names of pydantic's fields in a class, each with the names that it is written as."""
    found: dict[str, set[str]] = {}
    with suppress(NameError, TypeError):  # A class with a schema may have unresolvable type hints.
        for kind in _classes_within(definition, set()):
            for name, field in getattr(kind, "__pydantic_fields__", {}).items():
                written = field.serialization_alias or name
                choices = getattr(field.validation_alias, "choices", [field.validation_alias])
                read = [getattr(each, "path", [each])[0] for each in choices]
                for alias in {name, *read} - {written, None}:
                    found.setdefault(alias, set()).add(written)
    return found


def _classes_within(kind: Any, seen: set[Any]) -> Iterator[type[Any]]:
    """Yield the classes that a type mentions, also in the fields of those classes."""
    for part in _parts(kind, set()):
        if isinstance(part, type) and part not in seen:
            seen.add(part)
            yield part
            for _, field_type, _ in _class_fields(part):
                yield from _classes_within(field_type, seen)


@cache
def field_values(root: Any) -> Callable[[Any], dict[str, Any]]:
    """Return a function that returns an object's field values by name, to estimate a payload's size.

    ``root`` is the payload's class, and the object is the payload or one nested in it. Values that
    serialisation might omit or change are left out, so that the estimate is never too high.
    """
    known_classes: set[type[Any]] = set()
    with suppress(NameError, TypeError):  # A class with a schema may have unresolvable type hints.
        known_classes.update(_classes_within(root, set()))

    @cache
    def names_of(kind: Any) -> tuple[str, ...]:
        # For an instance of a subclass, pydantic writes only the fields of the declared class.
        known = (base for base in kind.__mro__ if base in known_classes and _plain_fields(base))
        return _plain_fields(next(known, kind))

    return lambda value: {name: getattr(value, name, None) for name in names_of(value.__class__)}


def _plain_fields(kind: type[Any]) -> tuple[str, ...]:
    """Return the names of the fields that are always serialised, with no custom serializer."""
    if not (_is_pydantic(kind) or _is_msgspec(kind) or dataclasses.is_dataclass(kind)):
        return ()
    decorators = getattr(kind, "__pydantic_decorators__", None)
    serializers = decorators.field_serializers.values() if decorators else ()
    custom = {name for each in serializers for name in each.info.fields}
    has_encoders = getattr(kind, "model_config", {}).get("json_encoders")
    if "*" in custom or has_encoders or (decorators and decorators.model_serializers):
        return ()
    names = ["__pydantic_extra__"] if _is_pydantic(kind) else []
    if decorators:
        custom.update(decorators.computed_fields)
    with suppress(NameError, TypeError):
        for name, field_type, extras in _class_fields(kind):
            is_field = name[0] != "_" and ClassVar not in (
                field_type,
                typing.get_origin(field_type),
            )
            notes = [*extras, *_parts(field_type, set())]
            if is_field and name not in custom and not any(map(_changes_writing, notes)):
                names.append(name)
    return tuple(names)


def _changes_writing(annotation: Any) -> bool:
    if isinstance(annotation, type):
        return hasattr(annotation, "__get_pydantic_core_schema__") and not _is_pydantic(annotation)
    # Deprecated fields count too, because reading their values would emit a warning.
    return not type(annotation).__name__.endswith("Validator") and any(
        getattr(annotation, name, None)
        for name in ("exclude", "exclude_if", "deprecated", "__get_pydantic_core_schema__")
    )


class _UnprotectedSecret(ValueError):
    """Raised if a pydantic secret is in a field that would not be encrypted."""


@cache
def _writer(kind: Any) -> Callable[[Any, _IsProtected], Any] | None:
    if _is_pydantic(kind):
        return _Pydantic().write
    if _is_msgspec(kind):
        return _Msgspec().write
    if not dataclasses.is_dataclass(kind):
        return None
    try:
        return _read(kind)[0].write
    except ValueError:
        # The class cannot be an event type, so the topic's schema validates the payload.
        return lambda payload, _: dataclasses.asdict(payload)


def _read(definition: Any) -> tuple[_Library, Schema]:
    """Choose pydantic or msgspec for the class, and return that library and the JSON Schema.

    The first library that can describe the class without losing an x-gdpr annotation is chosen.
    Raise ``ValueError`` if there is none.
    """
    reasons = []
    for library in _libraries(definition):
        try:
            schema = library.schema(definition)
            if library.name == "pydantic" or hasattr(definition, "__pydantic_fields__"):
                _check_round_trip(definition)
            _refuse_lost_annotations(definition, library)
        except ValueError as error:
            reasons.append(str(error))
        except Exception as error:
            what, why = _unreadable(library, definition), _summary(error)
            reasons.append(
                f"{what}: {library.name} cannot generate a JSON Schema for this type ({why})."
            )
        else:
            return library, schema
    raise ValueError(reasons[0])


def _libraries(definition: Any) -> list[_Library]:
    if _is_pydantic(definition):
        return [_Pydantic()]
    if _is_msgspec(definition):
        return [_Msgspec()]
    name = definition.__qualname__
    if not dataclasses.is_dataclass(definition):
        raise ValueError(
            f"{name} has no 'schema' dict and is neither a pydantic model, a msgspec"
            " Struct nor a dataclass."
        )
    installed = _installed_libraries()
    if not installed:
        raise ValueError(
            f"{name} is a dataclass: install msgspec or pydantic to read its"
            " types, or give the class a 'schema'."
        )
    return installed


def _installed_libraries() -> list[_Library]:
    return [library for library in (_Msgspec(), _Pydantic()) if find_spec(library.name) is not None]


def _is_pydantic(kind: Any) -> bool:
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(kind, type) and issubclass(kind, pydantic.BaseModel)


def _is_msgspec(kind: type[Any]) -> bool:
    msgspec = sys.modules.get("msgspec")
    return msgspec is not None and isinstance(kind, type) and issubclass(kind, msgspec.Struct)


class _Msgspec:
    name = "msgspec"
    how_to_annotate = 'Annotated[…, msgspec.Meta(extra_json_schema={"x-gdpr-sensitive": True})]'

    def schema(self, kind: Any) -> Schema:
        import msgspec

        document: dict[str, Any] = msgspec.json.schema(kind)
        for type_info in _types_within(msgspec.inspect.type_info(kind), set()):
            name = type(type_info).__name__
            if name == "BytesType" and hasattr(kind, "__pydantic_fields__"):
                raise TypeError("pydantic would read the base64 form of a bytes field as text")
            if name == "DictType" and type(type_info.key_type).__name__ not in _MSGSPEC_KEY_TYPES:
                unfit = type(type_info.key_type).__name__.removesuffix("Type")
                raise TypeError(f"a dictionary key cannot be of type {unfit}")
            if name == "EnumType" and issubclass(type_info.cls, enum.Flag):
                # A Flag value may combine several enum members, so allow any integer.
                for each in document["$defs"].values():
                    if each.get("title") == type_info.cls.__name__ and each.pop("enum", None):
                        each["type"] = "integer"
        return document

    def write(self, payload: Any, is_protected: _IsProtected) -> Any:
        __traceback_hide__ = True
        import msgspec

        # Pass decimals on to the JSON encoder, which rejects NaN and infinity.
        return msgspec.to_builtins(
            payload, str_keys=True, builtin_types=(Decimal,), enc_hook=_as_django_writes
        )

    def read(self, kind: Any, text: str) -> Any:
        __traceback_hide__ = True
        import msgspec

        try:
            return msgspec.json.decode(text, type=kind)
        except msgspec.DecodeError as error:
            path = re.search(r"`\$\.(\w+)[^`]*`$", str(error))
        # Raise outside the except block, so that the library's error, which may quote the value, is
        # not chained.
        if path is None:
            raise UnreadablePayload("")
        raise UnreadablePayload(path[1])


#: The types that msgspec can write as the keys of a JSON object.
_MSGSPEC_KEY_TYPES = frozenset(
    {
        *("AnyType", "StrType", "IntType", "FloatType", "DecimalType", "BytesType", "UUIDType"),
        *("DateTimeType", "DateType", "TimeType", "TimeDeltaType", "EnumType", "LiteralType"),
        *("UnionType", "Metadata"),
    }
)


def _types_within(type_info: Any, seen: set[int]) -> Iterator[Any]:
    """Yield this ``msgspec.inspect`` type and every type nested in it."""
    if isinstance(type_info, tuple):
        for each in type_info:
            yield from _types_within(each, seen)
    elif type(type_info).__module__ == "msgspec.inspect" and id(type_info) not in seen:
        seen.add(id(type_info))
        yield type_info
        yield from _types_within(
            tuple(getattr(type_info, name) for name in type_info.__struct_fields__), seen
        )


def _as_django_writes(value: Any) -> Any:
    """Convert values that msgspec does not support, such as lazy strings, as Django does."""
    __traceback_hide__ = True
    return json.loads(json.dumps(value, cls=BodyEncoder))


class _Pydantic:
    name = "pydantic"
    how_to_annotate = 'pydantic.Field(json_schema_extra={"x-gdpr-sensitive": True})'

    def schema(self, kind: Any) -> Schema:
        """Return the JSON Schema, with ``SecretStr`` and similar fields annotated as personal."""
        from pydantic import TypeAdapter

        make = kind.model_json_schema if _is_pydantic(kind) else TypeAdapter(kind).json_schema
        document: dict[str, Any] = make(
            by_alias=True, mode="serialization", schema_generator=_secret_finder()
        )
        _annotate_secrets(document, "")
        return document

    def write(self, payload: Any, is_protected: _IsProtected) -> Any:
        """Serialise the instance, writing each secret's real value instead of pydantic's asterisks.

        Raise ``_UnprotectedSecret`` if ``is_protected`` returns false for a secret's JSON pointer.
        """
        __traceback_hide__ = True
        kind = type(payload)
        config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
        return _SecretWriter(is_protected, config.get("ser_json_bytes", "utf8")).written(
            payload, ""
        )

    def read(self, kind: Any, text: str) -> Any:
        __traceback_hide__ = True
        from pydantic import ValidationError

        try:
            return _type_adapter(kind).validate_json(text)
        except ValidationError as error:
            path = error.errors()[0]["loc"]
        # Raise outside the except block, so that pydantic's error, which quotes the value, is not
        # chained.
        if not path:
            raise UnreadablePayload("")
        raise UnreadablePayload(str(path[0]))


#: A library that generates schemas, and converts instances to and from JSON. Its ``write()`` refuses
#: a pydantic secret unless ``is_protected`` returns true for its JSON pointer. Its ``read()`` raises
#: ``UnreadablePayload``.
type _Library = _Msgspec | _Pydantic


@cache
def _secret_finder() -> type[Any]:
    """Return a pydantic schema generator that flags ``SecretStr`` and other secret types.

    Secrets are recognised by their serialisation function. A secret with a custom serializer is not
    flagged, because that serializer decides what is written.
    """
    from pydantic import Secret, SecretStr, TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema

    def writer(schema: Any) -> Any:
        lax = schema.get("lax_schema", {})
        return schema.get("serialization", lax.get("serialization", {})).get("function")

    writers = {writer(TypeAdapter(kind).core_schema) for kind in (SecretStr, Secret[str])} - {None}

    class SecretFinder(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> Any:
            generated = super().generate_inner(schema)
            return {**generated, _MARKER: True} if writer(schema) in writers else generated

        def enum_schema(self, schema: Any) -> Any:
            """Describe a ``Flag`` enum as an integer, because its members can be combined."""
            is_flag = issubclass(schema["cls"], enum.Flag)
            return {"type": "integer"} if is_flag else super().enum_schema(schema)

        def dict_schema(self, schema: Any) -> Any:
            """Return the schema of a dictionary, with numeric enum keys listed as JSON strings."""
            generated = super().dict_schema(schema)
            names = generated.get("propertyNames", {})
            if "$ref" in names:
                names = self.get_schema_from_definitions(names["$ref"]) or {}
                if names.get("type") in ("integer", "number"):
                    generated["propertyNames"] = {"enum": [str(each) for each in names["enum"]]}
            return generated

    return SecretFinder


def _annotate_secrets(schema: Any, pointer: str) -> None:
    if isinstance(schema, list):
        for index, below in enumerate(schema):
            _annotate_secrets(below, f"{pointer}/{index}")
    elif isinstance(schema, dict):
        if schema.pop(_MARKER, False) and schema.get(Mark.FORBIDDEN) is not True:
            is_sensitive = schema.get(Mark.SENSITIVE)
            if is_sensitive is False:
                raise ValueError(
                    f"at '#{pointer}': a pydantic secret is marked as not personal. Remove"
                    " the annotation, or declare the field with a type that is not a secret."
                )
            if is_sensitive is None:
                schema.update({Mark.SENSITIVE.value: True, "writeOnly": True})
        for key, below in schema.items():
            _annotate_secrets(below, f"{pointer}/{escape_step(key)}")


class _SecretWriter:
    """A serialiser like pydantic's that writes the real value of a ``SecretStr``, not asterisks."""

    def __init__(self, is_protected: _IsProtected, bytes_as: Any) -> None:
        self._is_protected = is_protected
        self._bytes_as = bytes_as

    def written(self, value: Any, pointer: str) -> Any:
        """Convert the value, which is at ``pointer`` in the payload, to JSON-compatible objects."""
        __traceback_hide__ = True
        if isinstance(value, bytes):
            from pydantic_core import to_jsonable_python

            return to_jsonable_python(value, bytes_mode=self._bytes_as)
        kind: Any = type(value)
        adapter = _type_adapter(kind)
        # Turn off warnings because they would include the value. Schema validation reports the same
        # problems.
        options = {"by_alias": True, "warnings": False}
        json_dump = adapter.dump_python(value, mode="json", **options)
        try:
            python_dump = adapter.dump_python(value, **options)
        except TypeError:
            # This happens for a set of models: pydantic converts them to dicts, which a set cannot
            # contain.
            if _MASK in str(json_dump) or _has_secrets(kind):
                raise
            return json_dump
        return self._reveal(json_dump, python_dump, pointer)

    def _reveal(self, json_dump: Any, python_dump: Any, pointer: str) -> Any:
        """Put the real values of secrets into pydantic's JSON output, and return that output.

        ``json_dump`` is the value dumped in JSON mode, in which secrets are asterisks. ``python_dump`` is the
        same value dumped in Python mode, which still has the secret objects.
        """
        __traceback_hide__ = True
        if is_secret(python_dump):
            value = python_dump.get_secret_value()
            mask = _MASK if value else ""
            if json_dump not in (mask, str(python_dump)):
                return json_dump  # A custom serializer produced this value.
            if not self._is_protected(pointer):
                raise _UnprotectedSecret(_UNPROTECTED)
            return self.written(value, pointer)
        if (
            isinstance(json_dump, dict | list)
            and _has_length(python_dump)
            and len(json_dump) == len(python_dump)
        ):
            steps = json_dump.items() if isinstance(json_dump, dict) else enumerate(json_dump)
            items = python_dump.values() if isinstance(python_dump, dict) else python_dump
            if isinstance(python_dump, dict) and any(map(is_secret, python_dump)):
                raise _UnprotectedSecret(
                    "a pydantic secret is used as a dictionary key, but keys are not"
                    " encrypted. Store the secret as a value instead."
                )
            for (step, below), item in zip(list(steps), items, strict=True):
                if type(item) not in _PLAIN:
                    where = f"{pointer}/{escape_step(str(step))}"
                    json_dump[step] = self._reveal(below, item, where)
        elif _MASK in str(json_dump) and _holds_secret(python_dump):
            raise _UnprotectedSecret(_UNPROTECTED)
        return json_dump


#: The mask that pydantic writes for a non-empty secret.
_MASK = "**********"
_PLAIN = frozenset({str, int, float, bool, type(None)})
_UNPROTECTED = (
    "a pydantic secret is in a field that the schema does not mark as personal. Declare"
    ' the field with a secret type, or mark it with "x-gdpr-sensitive": true. If the value'
    " may be sent in plaintext, pass the result of get_secret_value()."
)


def _has_length(value: Any) -> bool:
    return hasattr(value, "__len__") and not isinstance(value, str | bytes)


def _holds_secret(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_holds_secret, value.values()))
    if _has_length(value):
        return any(map(_holds_secret, value))
    return is_secret(value)


@cache
def _has_secrets(kind: Any) -> bool:
    return '"writeOnly": true' in json.dumps(_Pydantic().schema(kind))


@cache
def _type_adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


# Detection of values that pydantic can serialise but cannot read back.

#: The types of pydantic core schema nodes that have a custom validator. They are not checked,
#: because the validator decides what can be read.
_READ_BY_FUNCTION = frozenset({"function-before", "function-plain", "function-wrap"})
#: The types of pydantic core schema nodes that cannot be written as the key of a JSON object.
_NOT_KEY_TYPES = frozenset(
    {
        *("call", "dataclass", "dict", "frozenset", "list", "model", "named-tuple", "none", "set"),
        *("tuple", "typed-dict"),
    }
)


def _check_round_trip(definition: Any) -> None:
    """Raise ``ValueError`` for the first field that pydantic cannot read back from JSON.

    For enums and literals, every possible value is tested.
    """
    definitions: dict[str, Any] = {}
    seen: set[tuple[str, bool]] = set()

    def refuse(node: Any, field_path: str, *, is_key: bool = False) -> None:
        if isinstance(node, list | tuple):
            for below in node:
                refuse(below, field_path, is_key=is_key)
        if not isinstance(node, dict) or "serialization" in node:
            return
        kind, name = node.get("type"), node.get("name")
        if isinstance(name, str):
            refuse(node.get("schema"), f"{field_path}.{name}")
        elif not isinstance(kind, str):
            for key, below in node.items():
                refuse(below, f"{field_path}.{key}")
        elif is_key and kind in _NOT_KEY_TYPES:
            raise ValueError(
                f"{field_path}: a {kind} cannot be a dictionary key in JSON. Use a string as the key."
            )
        elif kind in ("enum", "literal"):
            for value in _lost_values(node, is_key=is_key):
                where = "a dictionary key" if is_key else "JSON"
                raise ValueError(
                    f"{field_path}: pydantic cannot read the value {value!r} back from {where}."
                    " Use a string instead, or add a pydantic.BeforeValidator that converts"
                    " it."
                )
        elif kind == "definition-ref":
            reference = node["schema_ref"], is_key
            if reference not in seen:
                seen.add(reference)
                refuse(definitions.get(reference[0]), field_path, is_key=is_key)
        elif kind not in _READ_BY_FUNCTION:
            definitions.update({each["ref"]: each for each in node.get("definitions", ())})
            field_path = getattr(node.get("cls"), "__name__", field_path)
            for key, below in node.items():
                if key.endswith("schema") or key in ("fields", "choices", "steps"):
                    refuse(below, field_path, is_key=is_key or key == "keys_schema")

    refuse(_type_adapter(definition).core_schema, definition.__name__)


def _lost_values(node: dict[str, Any], *, is_key: bool) -> Iterator[Any]:
    """Yield the values of an enum or literal that pydantic cannot read back from JSON.

    ``node`` is the type's pydantic core schema. With ``is_key``, the values are tested as
    dictionary keys.
    """
    from pydantic_core import SchemaSerializer, SchemaValidator

    schema: Any = {"type": "dict", "keys_schema": node} if is_key else node
    write, read = SchemaSerializer(schema).to_python, SchemaValidator(schema).validate_python
    for value in node.get("members", node.get("expected", ())):
        given = {value: None} if is_key else value
        with suppress(ValueError):
            if read(write(given, mode="json", warnings=False)) == given:
                continue
        yield value


# Detection of x-gdpr annotations that the library does not copy into the generated schema.


def _refuse_lost_annotations(definition: type[Any], library: _Library) -> None:
    for field_path, annotation in _annotations(definition, "", set()):
        if any(
            is_on and carrier != library.name for carrier, is_on in _gdpr_keywords_in([annotation])
        ):
            raise ValueError(
                f"the x-gdpr annotation of {field_path} is missing from the schema that"
                f" {library.name} generates. Write it as {library.how_to_annotate}."
            )
    if library.name == "pydantic":
        _refuse_replaced_annotations(definition, set())


def refuse_annotations_beside_schema(definition: type[Any], fields: SensitiveFields) -> None:
    """Raise ``ValueError`` if a field has an x-gdpr annotation that the class's ``schema`` lacks.

    ``fields`` describes the annotations in that ``schema`` attribute.
    """
    with suppress(NameError):  # A class with a schema may have unresolvable type hints.
        for field_path in _fields_missing_from_schema(definition, fields):
            raise ValueError(
                f"the x-gdpr annotation of {field_path} is missing from the class's 'schema'"
                " attribute. Add the annotation to the schema."
            )


def refuse_overridden_annotations(kind: type[Any], seen: set[Any]) -> None:
    """Raise ``ValueError`` if the class, or one inside it, redeclares a marked field without the mark."""
    seen.add(kind)
    for name, field_type, extras in _class_fields(kind):
        is_excluded = any(getattr(each, "exclude", None) is True for each in extras)
        if is_excluded or _own_keywords(field_type, extras):
            continue
        for base in kind.__mro__[1:]:
            keywords = [
                on for n, t, e in _class_fields(base) if n == name for on in _own_keywords(t, e)
            ]
            if keywords and not any(keywords):
                break
            if keywords:
                raise ValueError(
                    f"{kind.__name__}.{name} lacks the x-gdpr annotation that it has in"
                    f" {base.__name__}, so it would be sent in plaintext. Repeat the annotation, with"
                    " False if the field is no longer personal."
                )
        for part in _parts(field_type, set()):
            if isinstance(part, type) and part not in seen:
                refuse_overridden_annotations(part, seen)


def _own_keywords(field_type: Any, extras: Iterable[Any]) -> list[bool]:
    """Return whether each x-gdpr keyword of a field is enabled, without those of the classes in it."""
    annotations = [*extras, *_parts(field_type, set())]
    own = [each for each in annotations if not isinstance(each, type)]
    return [is_on for _, is_on in _gdpr_keywords_in(own)]


def unprotected_field(kind: Any, tree: Any, is_protected: _IsProtected, at: str) -> str:
    """Return the path of a field that the payload's class marks but the topic does not protect.

    ``kind`` is the class, and ``tree`` is its instance, serialised at the JSON pointer ``at``. Such a
    field is marked in the class, but would be sent in plaintext because the topic's schema has none.
    Return an empty string if there is no such field.
    """
    __traceback_hide__ = True
    fields = _fields_of(kind)
    annotated = (field for mark in Mark for field in fields.members(tree, mark)) if fields else ()
    return next((field.shown for field in annotated if not is_protected(at + field.pointer)), "")


@cache
def _fields_of(kind: Any) -> SensitiveFields | None:
    try:
        return SensitiveFields(schema_of(kind))
    except ValueError:
        return None  # The class cannot be an event type, so only the topic's schema applies.


def _refuse_replaced_annotations(kind: Any, seen: set[Any]) -> None:
    """Raise ``ValueError`` if pydantic drops an x-gdpr annotation from the schema.

    Pydantic does so when a serializer or another annotation replaces the schema of the type that
    contains the annotation.
    """
    seen.add(kind)
    if not (annotated := _annotated_fields(kind)):
        return
    try:
        schema = _type_adapter(kind).json_schema(by_alias=False, mode="serialization")
        fields = SensitiveFields(schema)
    except Exception:
        # The type is marked as a whole or has no schema of its own, so the payload's schema
        # applies.
        return
    for field_path in _fields_missing_from_schema(kind, fields):
        raise ValueError(
            f"the x-gdpr annotation of {field_path} is missing from the schema, because a"
            " serializer, WithJsonSchema or SkipJsonSchema replaces the field's type."
            f" Annotate the serialised field with {_Pydantic.how_to_annotate}. Use False instead"
            " of True if its serialised form contains no personal data."
        )
    for name, field_type in annotated.items():
        if not fields.protect(f"/{name}"):
            for part in _parts(field_type, set()):
                if isinstance(part, type) and part not in seen:
                    _refuse_replaced_annotations(part, seen)


def _fields_missing_from_schema(kind: type[Any], fields: SensitiveFields) -> list[str]:
    """Return ``Class.field`` for each field with an x-gdpr annotation that the schema lacks.

    ``fields`` describes the schema's annotations. The result is empty if the schema marks a name
    that is not a field of the class, because the two then cannot be compared.
    """
    in_schema = fields.marked_steps()
    if in_schema - {name for name, _, _ in _class_fields(kind)}:
        return []  # The marked fields are serialised under other names, or by position.
    return [f"{kind.__name__}.{name}" for name in _annotated_fields(kind) if name not in in_schema]


def _annotated_fields(kind: type[Any]) -> dict[str, Any]:
    """Return the type of each serialised field that has an x-gdpr annotation, by field name.

    An annotation on the field itself takes precedence over annotations inside its type.
    """
    types_by_name = {}
    for name, field_type, extras in _class_fields(kind):
        on_field = [*extras, *getattr(field_type, "__metadata__", ())]
        within_type = [annotation for _, annotation in _annotations(field_type, "", set())]
        is_excluded = any(getattr(annotation, "exclude", None) is True for annotation in on_field)
        keywords = [*_gdpr_keywords_in(on_field)] or [*_gdpr_keywords_in(within_type)]
        if not is_excluded and any(is_on for _, is_on in keywords):
            types_by_name[name] = field_type
    return types_by_name


def _gdpr_keywords_in(annotations: Iterable[Any]) -> Iterator[tuple[str, bool]]:
    """Yield ``(library, is_enabled)`` for each x-gdpr keyword in these type annotations.

    ``library`` names the library that would copy the keyword into a JSON Schema, and is empty if
    none would. ``is_enabled`` is true unless the keyword's value is False.
    """
    for annotation in annotations:
        for carrier, keywords in _keywords_of(annotation):
            for key, value in keywords.items():
                if mark_meant_by(str(key), value):
                    yield carrier, value is not False


def _keywords_of(annotation: Any) -> Iterator[tuple[str, Mapping[Any, Any]]]:
    """Yield ``(library, keywords)`` for the JSON Schema keywords that a type annotation holds.

    ``library`` names the library that copies these keywords into a schema. It is empty if they only
    look like schema keywords, and no library copies them.
    """
    if isinstance(annotation, str) and annotation[:1] in "xX":
        yield "", {annotation: True}
    elif isinstance(annotation, Mapping):
        yield "", annotation
        yield from (
            ("pydantic", annotation[key]) for key in annotation if key == "json_schema_extra"
        )
    for name, carrier in _CARRIERS.items():
        keywords = getattr(annotation, name, None)
        if callable(keywords):
            generated: dict[str, Any] = {}
            with suppress(Exception):  # The function may fail on an empty schema.
                keywords(generated)
            keywords = generated
        if isinstance(keywords, Mapping):
            yield carrier, keywords


#: The attributes in which pydantic's Field and WithJsonSchema and msgspec's Meta store schema
#: keywords, and the library that reads each attribute.
_CARRIERS = {
    "json_schema_extra": "pydantic",
    "json_schema": "pydantic",
    "extra_json_schema": "msgspec",
    "extra": "",
}


def _annotations(kind: Any, field_path: str, seen: set[Any]) -> Iterator[tuple[str, Any]]:
    """Yield a (``Class.field``, annotation) pair for each annotation on a type or nested in it.

    ``field_path`` names the field whose type is ``kind``, and is empty for the outermost type.
    ``seen`` collects the classes that were already inspected, which are skipped.
    """
    for part in _parts(kind, set()):
        if not isinstance(part, type):
            yield field_path, part
        elif part not in seen:
            seen.add(part)
            yield field_path or part.__name__, getattr(part, "__pydantic_config__", None)
            for name, field_type, extras in _class_fields(part):
                where = f"{part.__name__}.{name}"
                yield from ((where, extra) for extra in extras)
                yield from _annotations(field_type, where, seen)


def _parts(kind: Any, aliases: set[int]) -> Iterator[Any]:
    """Yield the classes and annotations that appear in a type expression."""
    origin = typing.get_origin(kind)
    inner = [origin, *typing.get_args(kind)] if origin is not None else []
    if origin is ClassVar or origin is typing.Literal:
        return
    if origin is typing.Annotated:
        yield from kind.__metadata__
        inner = [kind.__origin__]
    elif isinstance(kind, type):
        yield kind
    elif origin is None and id(kind) not in aliases:
        # Handle NewType and type aliases. An alias may refer to itself.
        aliases.add(id(kind))
        inner = [
            getattr(kind, name) for name in ("__value__", "__supertype__") if hasattr(kind, name)
        ]
    for below in inner:
        yield from _parts(below, aliases)


#: Attributes that identify a TypedDict (also one from typing_extensions), a NamedTuple and an attrs
#: class.
_TRAITS = ("__total__", "_field_defaults", "__attrs_attrs__")


def _class_fields(kind: type[Any]) -> Iterator[tuple[str, Any, Iterable[Any]]]:
    """Yield the name, type and metadata of each field that a class declares."""
    fields = getattr(kind, "__pydantic_fields__", None)
    if fields is not None:
        for name, field in fields.items():
            yield name, field.annotation, [field, *field.metadata]
        for name, field in getattr(kind, "__pydantic_computed_fields__", {}).items():
            yield name, field.return_type, [field]
    elif dataclasses.is_dataclass(kind):
        hints = _hints(kind)
        for each in dataclasses.fields(kind):
            default = [each.default] if hasattr(each.default, "json_schema_extra") else []
            yield each.name, hints[each.name], [*default, each.metadata]
    elif _is_msgspec(kind) or any(hasattr(kind, trait) for trait in _TRAITS):
        metadata = {each.name: each.metadata for each in getattr(kind, "__attrs_attrs__", ())}
        for name, field_type in _hints(kind).items():
            yield name, field_type, [metadata.get(name)]


def _hints(kind: type[Any]) -> dict[str, Any]:
    # The decorator runs before the class is defined in its module, so supply the name for a class
    # that refers to itself.
    return typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=True)


# Helpers that find the field to name in an error message.


def _summary(error: Exception) -> str:
    """Return the line of a library's error message that describes the problem.

    That is the first line, or the last line if the first one introduces a list.
    """
    first, _, more = str(error).partition("\n")
    return more.rpartition("\n")[2] if first.endswith(":") else first


def _unreadable(library: _Library, definition: type[Any]) -> str:
    """Return the name of the field whose type the library rejects, or else the class name."""
    with suppress(Exception):
        for name, field_type, _ in _class_fields(definition):
            try:
                library.schema(field_type)
            except Exception:
                return f"{definition.__name__}.{name}"
    return definition.__name__


def _unwritable(write: Callable[[Any, _IsProtected], Any], payload: Any) -> str:
    """Return ``Class.field`` for the first field of ``payload`` that ``write`` cannot serialise.

    Return only the class name if no single field fails.
    """
    __traceback_hide__ = True
    with suppress(Exception):
        for name, _, _ in _class_fields(type(payload)):
            try:
                write(getattr(payload, name), lambda _: True)
            except Exception:
                return f"{type(payload).__name__}.{name}"
    return type(payload).__name__
