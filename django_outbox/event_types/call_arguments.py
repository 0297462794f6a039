"""Encrypt the argument of a consumer task's ``delay()`` as a whole, because no schema marks its fields.

The stored payload is ``{"$argument": {"$jwe": …}}``. Its only field is an ordinary encrypted one, so the key
commands and the admin need to know nothing about it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from django_outbox.encryption.wrapper import WRAPPER, is_wrapper, wrap
from django_outbox.event_types.registry import latest_version
from django_outbox.messages import Message, read_json

#: It is stored, so it must not change.
_FIELD: Final = "$argument"


def is_call(topic: str, source: str | None, consumer: str | None) -> bool:
    """Return whether a received message is a call of a task, and not an event that has a sender or a schema."""
    return bool(consumer) and not source and latest_version(topic) is None


def is_encrypted_argument(payload: Any) -> bool:
    """Return whether the payload is a result of ``encrypted_argument()``."""
    return isinstance(payload, dict) and payload.keys() == {_FIELD} and is_wrapper(payload[_FIELD])


def encrypted_argument(text: str, topic: str, event_id: str, using: str) -> dict[str, Any]:
    """Return the payload to store in the database ``using`` for an argument, which is given as JSON."""
    __traceback_hide__ = True
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.jwe import seal_member_as_receiver
    from django_outbox.encryption.keys.fingerprints import verify_for_writing

    verify_for_writing(keyring(), using)
    token = seal_member_as_receiver(
        text, keyring=keyring(), topic=topic, message_id=event_id, pointer=f"/{_FIELD}"
    )
    return {_FIELD: wrap(token)}


def with_decrypted_argument(message: Message) -> Message:
    """Return a stored call with its argument as the payload, and any other message unchanged.

    :raises EncryptionError: If the argument cannot be decrypted.
    """
    __traceback_hide__ = True
    if not message.is_received or f'"{_FIELD}"' not in message.body:
        return message
    payload = read_json(message.body)
    if not is_encrypted_argument(payload):
        return message
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.jwe import open_member

    text = open_member(
        payload[_FIELD][WRAPPER],
        keyring=keyring(),
        topic=message.topic,
        message_id=message.canonical_event_id,
        pointer=f"/{_FIELD}",
    )
    return replace(message, body=text)
