"""Tell whether a later attempt has come to ``once_outside()`` with another request.

A *site* describes the function that makes a request, and the handler's lines that have led to it. Two sites
count as different requests only if the same code has taken another branch. A deployment that edits, moves
or renames the code therefore never makes a request look like another one. A site has no values of variables,
because they may be personal, and may differ between the attempts of one request.
"""

from __future__ import annotations

import inspect
from functools import lru_cache, partial
from hashlib import sha256
from types import CodeType
from typing import Final, TypedDict

#: Only this many of the innermost frames are described.
_MAX_FRAMES: Final = 12


class Frame(TypedDict):
    """One function between the handler and ``once_outside()``."""

    name: str
    code: str
    """A digest, which changes if the function is edited, but not if it is moved."""
    line: int
    """The running line, counted from the function's start."""


class Site(TypedDict):
    """The value of ``ExternalCall.site``."""

    request: str
    frames: list[Frame]


def site_of(call: object) -> Site:
    """Return the site from which the project is passing ``call`` to this package."""
    frames: list[Frame] = []
    frame = inspect.currentframe()
    while frame and len(frames) < _MAX_FRAMES:
        if not str(frame.f_globals.get("__name__")).startswith("django_outbox."):
            code = frame.f_code
            line = (frame.f_lineno or 0) - code.co_firstlineno
            frames.append(Frame(name=code.co_qualname, code=_version(code), line=line))
        elif frames:
            break
        frame = frame.f_back
    request = _name_of(call)
    if isinstance(call, partial):  # Only the line tells which arguments it has.
        request += _digest(frames[:1])
    return Site(request=request, frames=frames)


def is_other_request(first: Site, second: Site) -> bool:
    """Return whether unchanged code has taken two branches, which lead to different requests."""
    earlier = {each["name"]: each for each in first["frames"]}
    later = {each["name"]: each for each in second["frames"]}
    shared = earlier.keys() & later.keys()
    is_edited = any(earlier[name]["code"] != later[name]["code"] for name in shared)
    has_branched = any(earlier[name]["line"] != later[name]["line"] for name in shared)
    return has_branched and not is_edited and first["request"] != second["request"]


def _name_of(call: object) -> str:
    """Return the name of a callable, or a digest of its code if others can have the same name."""
    if isinstance(call, partial):
        return _name_of(call.func)
    name = str(getattr(call, "__qualname__", type(call).__qualname__))
    code = getattr(call, "__code__", None)
    return _digest(_content(code)) if isinstance(code, CodeType) and "<" in name else name


@lru_cache(maxsize=1000)
def _version(code: CodeType) -> str:
    lines = [line and line - code.co_firstlineno for *_, line in code.co_lines()]
    return _digest([_content(code), lines])


def _content(value: object) -> object:
    """Return what code or one of its constants consists of, in a form that every process writes alike."""
    if isinstance(value, CodeType):
        return [value.co_code, value.co_names, value.co_freevars, *map(_content, value.co_consts)]
    return sorted(map(repr, value)) if isinstance(value, frozenset) else value


def _digest(value: object) -> str:
    return sha256(repr(value).encode()).hexdigest()[:16]
