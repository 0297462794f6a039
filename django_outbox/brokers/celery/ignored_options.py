"""Find attributes of a consumer task that were meant as options.

Celery makes any keyword of its decorator an attribute, and projects use that for their own purposes.
So only the options of ``@consumer`` and names that are nearly those of an option are reported, and only
if the task's own code does not read them.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from difflib import get_close_matches
from types import CodeType, FunctionType
from typing import Any, Final

from django.core import checks

#: The options that only ``@consumer`` has, each with what to do instead.
_OF_FUNCTIONS: Final = {
    "retry": "Use retry_schedule.",
    "timeout": "Use time_limit or soft_time_limit.",
    "batch": "A task gets one event at a time. For batches, use @consumer.",
    "open": "A task gets decrypted payloads. To keep them encrypted, use @consumer.",
    "patterns": "Use topics.",
}
_OPTIONS: Final = (
    "consumer_name",
    "topics",
    "mode",
    "drop_stale",
    "max_attempts",
    "retry_schedule",
    "retry_on",
    "fail_on",
    "outage_on",
    "on_give_up",
    "max_concurrency",
    "max_rate",
    "database",
    "max_retries",
    "time_limit",
    "soft_time_limit",
)
#: How similar a name must be to an option, from 0 to 1, and the ordinary words that are that similar.
_SIMILARITY: Final = 0.83
_ORDINARY: Final = ("model", "customer_name", "max_date")


def check_task(task: Any) -> Iterator[checks.Error]:
    """Yield an error for each attribute of this consumer task that looks like an option, but is none."""
    own = _own_attributes(task)
    unset = [each for each in _OPTIONS if each not in own]
    for name in sorted(own):
        advice = ""
        if name in _OF_FUNCTIONS:
            if not callable(getattr(type(task), name)):
                advice = _OF_FUNCTIONS[name]
        elif name not in (*_OPTIONS, *_ORDINARY) and not name.startswith("_"):
            for meant in get_close_matches(name.lower(), unset, n=1, cutoff=_SIMILARITY):
                advice = f"Did you mean {meant}?"
        # Code that reads self.retry means Celery's method, which the attribute hides.
        if advice and (name == "retry" or not is_read_by(task, name)):
            yield option_ignored(task.name, name, advice)


def is_read_by(task: Any, name: str) -> bool:
    """Return whether the task's function or methods read an attribute of this name, which is then their own."""
    for base in _own_classes(task):
        for value in vars(base).values():
            function = value.fget if isinstance(value, property) else value
            if not isinstance(function, FunctionType | staticmethod | classmethod):
                continue
            while function is not None:  # A decorator may read it too.
                code = getattr(function, "__code__", None)
                if code and _reads(code, name):
                    return True
                function = getattr(function, "__wrapped__", None)
    return False


def _reads(code: CodeType, name: str) -> bool:
    if any(it.opname == "LOAD_ATTR" and it.argval == name for it in dis.get_instructions(code)):
        return True
    if "getattr" in code.co_names and name in code.co_consts:
        return True
    return any(isinstance(each, CodeType) and _reads(each, name) for each in code.co_consts)


def _own_classes(task: Any) -> Iterator[type]:
    for base in reversed(type(task).__mro__):
        if base.__module__.partition(".")[0] not in ("builtins", "celery", "django_outbox"):
            yield base


def _own_attributes(task: Any) -> dict[str, object]:
    own: dict[str, object] = {}
    for base in _own_classes(task):
        own |= {name: value for name, value in vars(base).items() if value is not None}
    return own


def option_ignored(task: str, option: str, advice: str) -> checks.Error:
    return checks.Error(
        f"The Celery task {task!r} has {option}, which is not an option of a consumer task.",
        hint=f"{advice} If the attribute is your own, rename it or silence this check.",
        id="django_outbox.E266",
    )
