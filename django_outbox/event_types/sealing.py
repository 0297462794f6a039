"""Seal the personal members of a payload, open or mask them, and tag it for support's search.

The schema's marks alone decide which members are personal. Each is sealed for its place: a member moved to
another message, topic or path does not open.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from copy import deepcopy
from typing import Any
from uuid import UUID

from django_outbox.encryption.conf import (
    INDEX,
    keyring,
    keyring_if_configured,
    topic_keys,
)
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    KeyDestroyed,
    KeyDisabled,
    PlaintextFound,
    UnknownKey,
)
from django_outbox.encryption.fingerprints import verify_for_writing
from django_outbox.encryption.jwe import (
    WRAPPER,
    is_wrapper,
    member_place,
    open_member,
    seal_member,
    wrap,
)
from django_outbox.encryption.keyrings import Key, Keyring, blind_tag
from django_outbox.encryption.masking import MASK
from django_outbox.encryption.normalisers import normalise
from django_outbox.event_types.registry import UNSEALED_SECRETS, EventType, all_event_types
from django_outbox.event_types.schemas import escape_step, member_at
from django_outbox.event_types.sealed_member import SealedMember
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.routing import DJANGO_TASKS

_compact_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def seal_members(event_type: EventType, payload: Any, message_id: UUID, using: str) -> None:
    """Replace every sensitive member that is present by its sealed form, in place.

    Raises what the keyring raises where it cannot be used on this database.
    """
    __traceback_hide__ = True
    ring = keyring()
    verify_for_writing(ring, using)
    for member in event_type.sensitive_fields.members(payload, Mark.SENSITIVE):
        token = seal_member(
            _compact_json(member.value),
            keyring=ring,
            topic=event_type.topic,
            message_id=message_id,
            pointer=member.pointer,
        )
        member.replace(wrap(token))


def open_members(
    members: Iterable[Member],
    ring: Keyring | None,
    topic: str,
    message_id: UUID | str,
    other_source: str = "",
) -> bool:
    """Replace each of these members by what it holds, in its payload. Returns whether all are open.

    Keys are those of the ring, and those that another service exported for the topic.
    ``other_source``: which other service sent the event, if one did. Members whose key is missing here stay
    sealed then, each as a ``SealedMember``.

    Raises ``PlaintextFound`` for a member that is not sealed, ``DecryptionFailed`` for one
    that is damaged or was sealed for another place, and ``UnknownKey``, ``KeyDisabled`` or
    ``KeyDestroyed``.
    """
    __traceback_hide__ = True
    exported = topic_keys(topic)
    are_open = True
    for member in members:
        sealed = member.value
        if member.is_secret and sealed in UNSEALED_SECRETS:
            continue
        if not is_wrapper(sealed):
            raise PlaintextFound("a member that must be sealed is not.", place=member.shown)
        try:
            clear = open_member(
                sealed[WRAPPER],
                keyring=ring,
                topic=topic,
                message_id=message_id,
                pointer=member.pointer,
                topic_keys=exported,
            )
        except EncryptionError as error:
            # Of another service's key only the id is known: one that was given up here may have the same.
            if other_source and isinstance(error, UnknownKey | KeyDisabled | KeyDestroyed):
                member.replace(SealedMember(sealed[WRAPPER], topic, other_source))
                are_open = False
                continue
            error.place = member.shown
            raise
        try:
            member.replace(json.loads(clear))
        except (ValueError, RecursionError):
            raise DecryptionFailed("the sealed member holds no JSON.", place=member.shown) from None
    return are_open


def sealed_members(payload: Any, pointer: str = "") -> Iterator[Member]:
    """Every sealed member, whatever a schema says of its place, so also where its event type is gone.

    ``pointer`` is where ``payload`` itself stands.
    """
    __traceback_hide__ = True
    steps: Iterable[tuple[Any, Any]] = ()
    if isinstance(payload, dict):
        steps = payload.items()
    elif isinstance(payload, list):
        steps = enumerate(payload)
    for key, value in steps:
        below = f"{pointer}/{escape_step(str(key))}"
        if is_wrapper(value):
            yield Member(below, payload, key)
        else:
            yield from sealed_members(value, below)


def is_foreign(member: Member, topic: str, message_id: UUID | str) -> bool:
    """Whether the member was sealed for another event, under a key that this service cannot use."""
    __traceback_hide__ = True
    token = member.value[WRAPPER]
    try:
        place = member_place(token)
        if place is None or place == member.place(topic, message_id):
            return False
        ring = keyring_if_configured()
        open_member(token, keyring=ring, topic_keys=topic_keys(place["topic"]), **place)
    except (UnknownKey, KeyDisabled, KeyDestroyed):
        return True  # A key that was given up here may have the same id.
    except EncryptionError:
        return False
    return False


# The keyed tag by which support finds a person's messages without reading any.
#
# HMAC-SHA256 of the normalised value under the index keyring (docs/reference/encryption.md), the same
# for every topic, so that one question finds the messages of all. Without the key a tag says nothing but
# that two messages name the same person.

_CONTEXT = "django_outbox.outboxmessage.index_tag"


def tag_of(event_type: EventType, payload: Any, using: str) -> str:
    """The tag of the member that ``index_by`` names, in a payload that is not sealed; empty: none.

    Raises what the index keyring raises where it cannot be used on this database.
    """
    __traceback_hide__ = True
    text = indexed_text(event_type, payload)
    if not text:
        return ""
    return tag_under(verify_for_writing(keyring(INDEX), using), text, event_type.index_normalisers)


def indexed_text(event_type: EventType, payload: Any) -> str:
    """Return the value that ``index_by`` names in a plaintext payload, or an empty string if there is none."""
    __traceback_hide__ = True
    value = member_at(payload, event_type.index_by)
    return "" if value is None or isinstance(value, dict | list) else str(value)


def tag_under(key: Key, value: str, normalisers: tuple[str, ...]) -> str:
    """Return the value's tag under this key, or an empty string if the normalisers leave nothing of it."""
    __traceback_hide__ = True
    normalised = normalise(value, normalisers)
    return f"{key.kid}:{blind_tag(key.secret, _CONTEXT, normalised)}" if normalised else ""


# A payload as people may see it: without its personal members.


def masked_payload(topic: str, payload: Any) -> Any:
    """A copy with ``MASK`` in place of everything personal."""
    __traceback_hide__ = True
    holder = [deepcopy(payload)]
    for member in personal_members(topic, holder):
        member.replace(MASK)
    return holder[0]


def hide_arguments(topic: str, payload: Any) -> None:
    """Take the arguments out of the call of a Django task: nobody is shown them."""
    if topic.startswith(f"{DJANGO_TASKS}.") and isinstance(payload, dict):
        payload.pop("arguments", None)


def personal_members(topic: str, holder: list[Any]) -> list[Member]:
    """What any version of the topic marks in the payload ``holder[0]``, or is sealed: outermost members only."""
    __traceback_hide__ = True
    if is_wrapper(holder[0]):
        return [Member("", holder, 0)]
    found = {
        member.pointer: member
        for each in all_event_types()
        if each.topic == topic
        for mark in Mark
        for member in each.sensitive_fields.members(holder[0], mark)
    }
    found |= {member.pointer: member for member in sealed_members(holder[0])}
    outermost: list[Member] = []
    for pointer in sorted(found):
        if not outermost or not pointer.startswith(f"{outermost[-1].pointer}/"):
            outermost.append(found[pointer])
    return outermost
