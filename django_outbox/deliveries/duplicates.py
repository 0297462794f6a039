"""Tell a duplicate from a different event that has the same id and topic.

Only the content counts. The source, the time and the headers change if a sender is renamed or another service
replays the event, and an encrypted field changes if either side re-encrypts or erases it.
"""

from __future__ import annotations

import re
from contextlib import suppress
from math import isclose
from typing import Any, Final

from django_outbox.encryption.conf import keyring_if_configured, topic_keys
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, member_binding, open_member
from django_outbox.encryption.keys.persons import secret_reader
from django_outbox.event_types.call_arguments import with_decrypted_argument
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import Message, read_json

#: Stands for the value of an encrypted field whose key this project lacks, or that was erased.
_UNREADABLE: Final = object()
#: MySQL can change the last digit of a float in a JSON column.
_FLOAT_TOLERANCE: Final = 1e-15
#: A stored time can lack these last three digits.
_MICROSECONDS: Final = re.compile(r"(?<=\d\d:\d\d:\d\d\.\d{3})\d{3}(?=(Z|[+-]\d\d:\d\d)?$)")


class ClashingEvent(MalformedMessage):
    """A different event with the same id and topic is stored. Nothing was written."""

    def __init__(self, stored: Message, difference: str) -> None:
        super().__init__(
            "id",
            f"is that of a stored event {stored.topic!r} from {stored.source!r}, which has another"
            f" {difference}. Give each service its own SOURCE, and each event its own id",
        )


def require_duplicate(message: Message, stored: Message) -> None:
    """Raise ``ClashingEvent`` if the message is not the stored event, whose id and topic it has."""
    __traceback_hide__ = True
    # A service that passes an event on may leave out the attributes that CloudEvents does not define.
    if message.is_ordered and stored.is_ordered and message.aggregate_id != stored.aggregate_id:
        raise ClashingEvent(stored, "aggregate")
    if None not in (message.sequence, stored.sequence) and message.sequence != stored.sequence:
        raise ClashingEvent(stored, "sequence")
    try:
        stored = with_decrypted_argument(stored)
    except EncryptionError:
        return  # Like any unreadable field, it counts as equal.
    if not are_equal(read_json(message.body), read_json(stored.body)):
        raise ClashingEvent(stored, "payload")


def are_equal(one: Any, other: Any) -> bool:
    """Compare two JSON values, one of which a database may have normalised."""
    __traceback_hide__ = True
    if one != other:
        one = _decrypted(one)
        other = _decrypted(other)
    if one is _UNREADABLE or other is _UNREADABLE:
        return True
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(are_equal(one[key], other[key]) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(are_equal, one, other, strict=True))
    if isinstance(one, str) and isinstance(other, str) and one != other:
        return _MICROSECONDS.sub("", one) == other or _MICROSECONDS.sub("", other) == one
    types = {type(one), type(other)}
    if float in types and types <= {int, float}:
        with suppress(OverflowError):
            return isclose(one, other, rel_tol=_FLOAT_TOLERANCE)
    return len(types) == 1 and bool(one == other)


def _decrypted(value: Any) -> Any:
    """Return the plaintext of an encrypted field, or ``_UNREADABLE``. Return any other value unchanged."""
    __traceback_hide__ = True
    if not is_wrapper(value):
        return value
    with suppress(EncryptionError, ValueError):
        if binding := member_binding(value[WRAPPER]):
            own_keyring = keyring_if_configured()
            plaintext = open_member(
                value[WRAPPER],
                keyring=own_keyring,
                topic_keys=topic_keys(binding["topic"]),
                subject_secrets=None if own_keyring is None else secret_reader(),
                **binding,
            )
            return read_json(plaintext)
    return _UNREADABLE
