"""Compile JSON Schemas (draft 2020-12) and validate payloads against them.

Errors describe what the schema requires and never include a value from the payload. The validator's
own messages quote the payload, so only the path, the keyword and the keyword's value in the schema
are kept. A path can also contain data, for example if an object is keyed by email address. Any path
segment that the schema does not name is therefore shown as ``*``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urljoin

if TYPE_CHECKING:
    import jsonschema_rs

Schema = Mapping[str, Any]

#: The maximum number of violations to report.
_LISTED = 5
#: The maximum number of characters of a schema value to show in an error.
_SHOWN = 200
#: The keys of a validation error's details whose values come from the schema and are safe to show.
#: All other details may contain payload data.
_OF_THE_SCHEMA = ("options", "expected_value", "types", "limit", "multiple_of", "pattern", "format")


@dataclass(frozen=True, slots=True)
class Violation:
    """A schema rule that a payload violates, given as a JSON pointer and a schema keyword.

    For the keyword ``required``, the pointer refers to the missing field.
    """

    pointer: str
    keyword: str
    expected: str = field(default="", compare=False)
    """The keyword's value in the schema, such as the allowed values, a limit or a pattern."""

    def __str__(self) -> str:
        if self.keyword == "required":
            return f"{self.pointer} is required and missing"
        expected = f" ({self.expected})" if self.expected else ""
        return f"{self.pointer or '(the whole payload)'} breaks '{self.keyword}'{expected}"


#: The violation for a payload that contains an unpaired surrogate or is nested too deeply.
_UNREADABLE = Violation("", "Unicode or depth")


class CompiledSchema:
    """A compiled JSON Schema that validates payloads. It is thread-safe.

    :param schema: The JSON Schema.
    :param formats: Functions that replace the validator's built-in format checks, by format name.
    :raises ValueError: If the schema is invalid or refers to another document. Other documents are
        never fetched.
    """

    def __init__(
        self, schema: Schema, formats: Mapping[str, Callable[[str], bool]] | None = None
    ) -> None:
        import jsonschema_rs

        self._schema = schema
        try:
            self._validator = jsonschema_rs.Draft202012Validator(
                dict(schema), formats=dict(formats or {}), validate_formats=True, offline=True
            )
        except jsonschema_rs.ValidationError as error:
            where = "/".join(map(str, error.instance_path)) or "its root"
            raise ValueError(
                f"not a valid JSON Schema 2020-12, at {where}: {_fault_of_schema(error)}"
            ) from None
        except jsonschema_rs.ReferencingError as error:
            raise ValueError(f"a $ref of the schema cannot be resolved: {error}") from None

    def violations(self, payload: Any) -> list[Violation]:
        """Return up to five rules that the payload violates, or an empty list if it is valid."""
        __traceback_hide__ = True
        try:
            return [] if self._validator.is_valid(payload) else self._found(payload)
        except ValueError:
            # Python's json module accepts some values that the validator cannot process.
            return [_UNREADABLE]

    def _found(self, payload: Any) -> list[Violation]:
        __traceback_hide__ = True
        return list(map(self._violation, islice(self._validator.iter_errors(payload), _LISTED)))

    def _violation(self, error: jsonschema_rs.ValidationError) -> Violation:
        __traceback_hide__ = True
        import jsonschema_rs

        path = error.evaluation_path
        keyword = error.kind.name
        if keyword == "falseSchema":
            # The validator reports a rule such as `"additionalProperties": false` as "falseSchema".
            # Report the keyword instead.
            keyword = next((step for step in reversed(path) if isinstance(step, str)), keyword)
        pointer = _shown_pointer(error.instance_path, path)
        if isinstance(error.kind, jsonschema_rs.ValidationErrorKind.Required):
            pointer += f"/{escape_step(error.kind.property)}"
        expected = self._expected(error, keyword, pointer)
        return Violation(
            pointer, keyword, expected if len(expected) <= _SHOWN else f"{expected[:_SHOWN]}…"
        )

    def _expected(self, error: jsonschema_rs.ValidationError, keyword: str, pointer: str) -> str:
        """Return a description of what the schema requires of the value that failed validation."""
        __traceback_hide__ = True
        details: dict[str, Any] = error.kind.as_dict()
        if keyword in ("anyOf", "oneOf", "propertyNames"):
            branches = [[details["error"]]] if "error" in details else details.get("context", [])
            if not all(branches):
                return "exactly one alternative must match"
            return " or ".join(self._alternative(errors[0], pointer) for errors in branches)
        if keyword == "additionalProperties":
            place = "".join(f"/{escape_step(str(step))}" for step in error.schema_path[:-1])
            names = member_at(self._schema, f"{place}/properties")
            return f"allowed: {_as_json(list(names))}" if names else ""
        return next((_as_json(details[name]) for name in _OF_THE_SCHEMA if name in details), "")

    def _alternative(self, error: jsonschema_rs.ValidationError, pointer: str) -> str:
        __traceback_hide__ = True
        found = self._violation(error)
        is_same_place = found.pointer in (pointer, "")
        return f"{found.keyword} {found.expected}".strip() if is_same_place else str(found)


def _fault_of_schema(error: jsonschema_rs.ValidationError) -> str:
    """Say what is wrong with a schema. Unlike a payload, a schema is code and may be quoted."""
    details: dict[str, Any] = error.kind.as_dict()
    if "options" in details:
        return f"{_as_json(error.instance)} is not one of {_as_json(details['options'])}"
    if alternatives := [errors[0] for errors in details.get("context", []) if errors]:
        # The alternative that got furthest into the value is the one that the author meant.
        return _fault_of_schema(max(alternatives, key=lambda each: len(each.instance_path)))
    return error.message


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def name_matches(pattern: str, name: str) -> bool:
    """Return whether a schema's regular expression matches anywhere in a field name.

    This uses the validator's regex engine, because Python interprets ``\\s``, ``\\D`` and ``$``
    differently. Otherwise a field could match a pattern that is marked as personal during
    validation, but still be left unencrypted.
    """
    return _pattern(pattern).is_valid(name)


@lru_cache(maxsize=1024)
def _pattern(pattern: str) -> jsonschema_rs.Draft202012Validator:
    import jsonschema_rs

    return jsonschema_rs.Draft202012Validator({"pattern": pattern}, offline=True)


def _shown_pointer(instance_path: Iterable[str | int], schema_path: Iterable[str | int]) -> str:
    named = {step for step in schema_path if isinstance(step, str)}
    steps = (str(step) if isinstance(step, int) or step in named else "*" for step in instance_path)
    return "".join("/" + escape_step(step) for step in steps)


def local_reference(reference: str, schema: Schema) -> str:
    """Return a ``$ref`` as a ``#fragment`` if it points into this schema, and otherwise as a URL.

    Percent-escapes are decoded in both cases.
    """
    own = str(schema.get("$id", "")).partition("#")[0]
    return unquote(urljoin(own, reference).removeprefix(own)) or "#"


def escape_step(step: str) -> str:
    """Escape a field name for use as a segment of a JSON pointer (RFC 6901, section 3)."""
    return step.replace("~", "~0").replace("/", "~1")


def unescape_step(step: str) -> str:
    """Convert a segment of a JSON pointer to a field name (RFC 6901, section 4)."""
    return step.replace("~1", "/").replace("~0", "~")


def position_of(step: str) -> int | None:
    """Convert a segment of a JSON pointer to an array index, or return None if it is not one."""
    return int(step) if step.isascii() and step.isdecimal() else None


def member_at(payload: Any, pointer: str) -> Any:
    """Return the value at a JSON pointer (RFC 6901), or None if the path does not exist."""
    __traceback_hide__ = True
    found = payload
    for step in pointer.split("/")[1:]:
        name = unescape_step(step)
        if isinstance(found, dict):
            found = found.get(name)
        elif isinstance(found, list):
            position = position_of(name)
            found = found[position] if position is not None and position < len(found) else None
        else:
            return None
    return found
