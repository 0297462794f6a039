"""What other apps and optional features add to encryption, and how they add it.

They register while Django starts, so this module imports nothing else. An app can register a
function in place of its objects. That function is called whenever the objects are needed, so it may
import their modules late, and no erasure or key rotation can run without them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from django.dispatch import Signal


class Registry[Item]:
    """Objects by name, in the order of registration. An object replaces an earlier one of its name."""

    def __init__(self) -> None:
        self._finders: dict[object, Callable[[], Mapping[str, Item]]] = {}

    def add(self, name: str, item: Item) -> None:
        """Register one object."""
        self._finders[name] = lambda: {name: item}

    def add_finder(self, find: Callable[[], Mapping[str, Item]]) -> None:
        """Register a function that returns objects by name. Registering it again has no effect."""
        self._finders[find] = find

    def by_name(self) -> dict[str, Item]:
        """Return all registered objects."""
        items: dict[str, Item] = {}
        for find in self._finders.values():
            items.update(find())
        return items


#: The ``rotation.Source`` objects that hold encrypted values outside of model fields.
sources: Registry[Any] = Registry()
#: Functions that return the ``rotation.Source`` objects of model fields that need special treatment.
column_finders: set[Callable[[], Iterable[Any]]] = set()
#: Functions that get the id of a person's key before a value is read with it, and may raise.
key_guards: set[Callable[[str], None]] = set()
#: Functions that get a received ``Message`` and its ``Subject`` before it is decrypted, and may raise.
event_guards: set[Callable[[Any, Any], None]] = set()
#: Functions that get a ``Subject`` before ``erase()`` or ``begin_anew()`` acts, and may raise.
subject_guards: set[Callable[[Any], None]] = set()
#: Functions that get the task's name and the headers of a Celery call, and may add to the headers.
call_markers: set[Callable[[str, dict[str, Any]], None]] = set()

#: Sent before an audited action starts, with the arguments ``report`` and ``request``. Each
#: receiver must return a context manager, inside which the action then runs.
action_starting = Signal()


@dataclass(slots=True)
class _Messaging:
    """The app ``django_outbox`` replaces these functions with those that read its settings."""

    uses_broker: Callable[[], bool] = bool
    sends_to_others: Callable[[], bool] = bool
    #: Returns the topics that have an event type.
    topics: Callable[[], Iterable[str]] = tuple


messaging = _Messaging()
