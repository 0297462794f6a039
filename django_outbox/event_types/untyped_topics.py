"""Recognise personal data in an event whose topic or version is perhaps not the one that was meant.

A name such as ``tax_id`` is personal in every topic once an event type marks it. A name such as ``id``
says nothing on its own, so it counts only at the marked path, and in a topic that resembles the marked one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from functools import lru_cache
from typing import Any, Final

from django_outbox.encryption.wrapper import is_wrapper
from django_outbox.event_types.registry import EventType
from django_outbox.event_types.schemas import escape_step
from django_outbox.event_types.sensitive_fields import Mark

#: Names that all kinds of things have.
_GENERIC: Final = frozenset(
    """
    amount attributes body category code comment content count data date description details from id
    items key kind label lines location message meta metadata name note notes number path payload price
    reason reference result source state status subject summary tags target text time title to total
    type uid url uuid value values
    """.split()  # noqa: SIM905 - a list would take a line for each word
)
#: Names that often hold only a person's id. A marked field inside one, such as ``name``, is personal.
_ROLES: Final = frozenset(
    {"account", "author", "buyer", "client", "customer", "owner", "recipient", "sender", "user"}
)
#: The most letters that a misspelling adds to a topic and removes from it, together.
_TYPO_LETTERS: Final = 3
_SEPARATOR: Final = re.compile(r"[._-]")


def personal_fields(
    topic: str, text: str, event_types: tuple[EventType, ...]
) -> Iterator[tuple[str, str, EventType]]:
    """Yield each field in an event's JSON text that one of these event types marks.

    Each result has the field's JSON pointer, its name for an error, and that event type.
    """
    __traceback_hide__ = True
    similar = _similar(topic, event_types)
    telling, pattern = _telling_names(event_types)
    if not similar and not pattern.search(text):
        return
    payload = json.loads(text)
    for event_type in similar:
        for mark in Mark:
            for field in event_type.sensitive_fields.members(payload, mark):
                if _reveals(field.value):
                    yield field.pointer, field.shown, event_type
    for pointer, parent, name, value in _named_values(payload, "", ""):
        marking = telling.get(("", _folded(name))) or telling.get((_folded(parent), _folded(name)))
        if marking and _reveals(value) and _fits(name, value):
            yield pointer, repr(name), marking


@lru_cache(maxsize=1)
def _telling_names(
    event_types: tuple[EventType, ...],
) -> tuple[dict[tuple[str, str], EventType], re.Pattern[str]]:
    """Return the names that are personal in every topic, and a pattern that finds them in JSON text.

    Each key is the name of the containing field, or "" if that does not matter, and the field's name.
    """
    telling: dict[tuple[str, str], EventType] = {}
    for event_type in event_types:
        for parent, declared in event_type.sensitive_fields.marked_names():
            aliases = [name for name, names in event_type.aliases.items() if declared in names]
            for name in map(_folded, (declared, *aliases)):
                if name not in _GENERIC | _ROLES:
                    telling["", name] = event_type
                elif parent and _folded(parent) not in _GENERIC:
                    telling[_folded(parent), name] = event_type
    keys = [json.dumps(name, ensure_ascii=False) for _, name in telling]
    spellings = ["[_-]*".join(map(re.escape, key)) for key in keys]
    return telling, re.compile("|".join(spellings) or "(?!)", re.IGNORECASE)


def _folded(name: str) -> str:
    """Return the same text for ``tax_id``, ``taxId`` and ``tax-id``."""
    return name.lower().replace("_", "").replace("-", "")


def _named_values(value: Any, pointer: str, parent: str) -> Iterator[tuple[str, str, str, Any]]:
    __traceback_hide__ = True
    if isinstance(value, dict):
        for name, below in value.items():
            path = f"{pointer}/{escape_step(name)}"
            yield path, parent, name, below
            yield from _named_values(below, path, name)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _named_values(item, f"{pointer}/{index}", parent)


def _fits(name: str, value: Any) -> bool:
    """Return False if the name stands for something else, as in ``"email": "weekly"`` or a form's errors."""
    __traceback_hide__ = True
    if _folded(name).endswith(("email", "emails", "emailaddress")):
        return "@" in str(value)
    return not isinstance(value, bool)


def _reveals(value: Any) -> bool:
    __traceback_hide__ = True
    return value not in (None, "", [], {}) and not is_wrapper(value)


@lru_cache(maxsize=4096)
def _similar(topic: str, event_types: tuple[EventType, ...]) -> list[EventType]:
    """Return the event types of which the topic may be a misspelling, and then those about the same thing."""
    misspelt = [each for each in event_types if _is_misspelling(topic, each.topic)]
    noun = _words(topic)[:-1]
    return misspelt + [each for each in event_types if noun and _words(each.topic)[:-1] == noun]


def _is_misspelling(topic: str, known: str) -> bool:
    given = "".join(_words(topic))
    meant = "".join(_words(known))
    shared = sum(block.size for block in SequenceMatcher(None, given, meant).get_matching_blocks())
    return len(given) + len(meant) - 2 * shared <= _TYPO_LETTERS or sorted(given) == sorted(meant)


def _words(topic: str) -> list[str]:
    return _SEPARATOR.split(topic.lower())
