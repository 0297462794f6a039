"""Estimate the size of a payload without serialising it.

A payload can be far larger as JSON than in memory, because one list or string may occur in it many times. The
estimate is a lower bound, and the walk stops as soon as it exceeds a budget. Its cost therefore depends on the
budget and not on the payload.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence, Set
from decimal import Decimal
from typing import Any

from django.utils.datastructures import MultiValueDict
from django.utils.functional import Promise

from django_outbox.event_types.sealed_member import SealedMember

_SHORT = frozenset({float, bool, type(None)})
_ARRAYS = (list, tuple)
_TEXTS = (str, bytes, bytearray)
_WRITTEN_AS_TEXT = (Decimal, Promise)


class TooDeep(Exception):
    """Raised if a payload is nested more deeply than allowed, or contains itself."""


class SizeEstimate:
    """Estimates a payload's size as JSON, so that a huge one is rejected before it is serialised.

    Pass ``field_values`` if the payload still contains objects, such as dataclass instances. It is
    a function that returns an object's field values by name. With it, the estimate also counts the
    contents of these objects and of every mapping, sequence and set.
    """

    __slots__ = ("_field_values", "keeps_its_shape")

    def __init__(self, field_values: Callable[[Any], Mapping[str, Any]] | None = None) -> None:
        self._field_values = field_values
        self.keeps_its_shape = True
        """Whether writing the payload as JSON and parsing it again would keep its structure. It is
        false once a key that is not a string, a ``SealedMember`` or a ``QueryDict`` has been found.
        """

    def remaining(self, value: Any, budget: int, levels: int) -> int:
        """Return ``budget`` minus the estimated size in bytes of ``value`` as JSON.

        A negative result means that the value is too large, and counting stops there. This runs for
        every ``enqueue()``, so it must be fast.

        :raises TooDeep: If the value is nested more than ``levels`` levels deep.
        """
        __traceback_hide__ = True
        members: Collection[Any]
        if type(value) is dict:
            budget, members = self._after_keys(value, budget), value.values()
        elif isinstance(value, _ARRAYS):
            members = value
        else:
            budget, found = self._unpack(value, budget)
            if found is None:
                return budget
            members = found
        budget -= 2 * len(members) or 2  # brackets and separators
        if budget < 0:
            return budget
        if not levels:
            raise TooDeep
        for member in members:
            kind = type(member)
            if kind is str:
                budget -= len(member)
            elif kind is int:
                budget -= member.bit_length() >> 2
            elif kind not in _SHORT:
                budget = self.remaining(member, budget, levels - 1)
                if budget < 0:
                    break
        return budget

    def _after_keys(self, value: Mapping[Any, Any], budget: int) -> int:
        __traceback_hide__ = True
        budget -= 4 * len(value)  # quotes, colon and space
        if budget >= 0:
            for key in value:
                if isinstance(key, str):
                    budget -= len(key)
                else:
                    self.keeps_its_shape = False
        return budget

    def _unpack(self, value: Any, budget: int) -> tuple[int, Collection[Any] | None]:
        """Subtract a value's own size in bytes from ``budget``, and return the rest and its children.

        The value is not a plain dict or list. Its children are the values that it contains, which
        the caller still has to measure, or None if it is not a container.
        """
        __traceback_hide__ = True
        if isinstance(value, SealedMember | MultiValueDict):
            self.keeps_its_shape = False
        elif isinstance(value, _TEXTS):
            budget -= len(value)
        elif isinstance(value, _WRITTEN_AS_TEXT):
            budget -= len(str(value))
        elif isinstance(value, Mapping if self._field_values else dict):
            return self._after_keys(value, budget), value.values()
        elif self._field_values:
            is_array = isinstance(value, Sequence | Set)
            return budget, value if is_array else self._field_values(value).values() or None
        return budget, None
