"""The message that a consumer receives about an erased person. This module needs no models."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from django_outbox.encryption.subjects import ErasedValue
from django_outbox.event_types.schemas import member_at, unescape_step
from django_outbox.messages import Message


@dataclass(frozen=True, kw_only=True, repr=False)
class ErasedMessage(Message):
    """A received message about an erased person.

    Its personal fields are ``null`` in ``body``, and ``Erased`` in ``payload``.
    """

    erased: tuple[str, ...]
    """The JSON pointers of the erased fields."""

    @cached_property
    def payload(self) -> Any:
        """The payload, with ``Erased`` in place of each personal field."""
        from django_outbox.event_types.sealing import payload_with_placeholders

        payload = payload_with_placeholders(self)
        for pointer in self.erased:
            parent, _, step = pointer.rpartition("/")
            container = member_at(payload, parent)
            key = int(step) if isinstance(container, list) else unescape_step(step)
            container[key] = ErasedValue(is_from_message=True)
        return payload
