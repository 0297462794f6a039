"""Compile the schema that pydantic or msgspec has generated, so that it accepts what the model accepts."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import date
from typing import Any

from django_outbox.event_types.schemas import CompiledSchema, Schema

_TIME = re.compile(
    r"([01]\d|2[0-3]):[0-5]\d:([0-5]\d|60)(\.\d+)?([Zz]|[+-]([01]\d|2[0-3]):[0-5]\d)?", re.ASCII
)
_DURATION = re.compile(
    r"[+-]?P(?=\d|T)(\d+W|(\d+Y)?(\d+M)?(\d+D)?(T(?=\d)(\d+H)?(\d+M)?(\d+(\.\d+)?S)?)?)", re.ASCII
)
_EMAIL = re.compile(r".+@[^@\s]+")
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:")


def _is_date_time(text: str) -> bool:
    try:
        date.fromisoformat(text[:10])
    except ValueError:
        return False
    return text[10:11] in ("T", "t") and _TIME.fullmatch(text, 11) is not None


#: Format checks that accept what pydantic and msgspec write. In addition to RFC 3339, they allow
#: times without an offset, durations with a sign or a fraction, international addresses, and the
#: URLs that browsers accept.
_FORMATS: Mapping[str, Callable[[str], bool]] = {
    "date-time": _is_date_time,
    "time": lambda text: _TIME.fullmatch(text) is not None,
    "duration": lambda text: _DURATION.fullmatch(text) is not None,
    "email": lambda text: _EMAIL.fullmatch(text) is not None,
    "uri": lambda text: _SCHEME.match(text) is not None,
    "regex": lambda text: True,
}
#: An escape or a character class of a regular expression.
_REGEX_PART = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]")
_WORD = r"\p{L}\p{M}\p{N}_"


def _with_unicode_patterns(schema: Any) -> Any:
    r"""Return a copy of a model's schema in which ``\w`` matches every letter, as it does for the model."""
    if isinstance(schema, list):
        return list(map(_with_unicode_patterns, schema))
    if not isinstance(schema, Mapping):
        return schema
    copy = {key: _with_unicode_patterns(below) for key, below in schema.items()}
    if isinstance(pattern := schema.get("pattern"), str):
        copy["pattern"] = _REGEX_PART.sub(_with_all_letters, pattern)
    return copy


def _with_all_letters(match: re.Match[str]) -> str:
    part = match[0]
    if part.startswith(r"[^\W"):  # This is the usual way to say "a letter".
        return f"(?:(?![{part[4:-1]}])[{_WORD}])" if part[4:-1] else f"[{_WORD}]"
    if part.startswith("["):
        return re.sub(r"\\.", lambda escape: _WORD if escape[0] == r"\w" else escape[0], part)
    return {r"\w": f"[{_WORD}]", r"\W": f"[^{_WORD}]"}.get(part, part)


def compile_for_model(schema: Schema) -> CompiledSchema:
    """Return the validator of a generated schema."""
    return CompiledSchema(_with_unicode_patterns(schema), _FORMATS)
