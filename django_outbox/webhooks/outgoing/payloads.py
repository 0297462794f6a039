"""Build the body of a request from a message, without the personal fields that the endpoint may not see.

The message's headers, aggregate, correlation id and trace context are never sent to an endpoint.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final

from django.db import DatabaseError

from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.jwe import WRAPPER, is_wrapper
from django_outbox.event_types.registry import all_event_types
from django_outbox.event_types.sealing import (
    decrypt_fields,
    find_encrypted_fields,
    find_personal_fields,
    null_erased,
)
from django_outbox.event_types.sensitive_fields import Mark, Member
from django_outbox.foundation.orm.schema_errors import is_missing_table
from django_outbox.messages import Message, read_json
from django_outbox.tenants import UnknownTenant, in_tenant_of
from django_outbox.webhooks.outgoing.declarations import webhook_topics

#: The entry in ``Endpoint.personal_fields`` that allows an endpoint to receive every personal
#: field.
ALL_FIELDS: Final = "*"
_SEALED: Final = f'"{WRAPPER}"'


def body_builder(grants: Sequence[str]) -> Callable[[Message], bytes]:
    """Return a function that turns a message into the JSON body of a webhook request.

    ``grants`` lists the personal fields that the endpoint may receive. They are decrypted, and all
    other personal fields are left out.

    The function raises an ``EncryptionError`` if a granted field cannot be decrypted.
    """

    @cache
    def has_marks(topic: str) -> bool:
        versions = (each for each in all_event_types() if each.topic == topic)
        return any(each.sensitive_fields.any(mark) for each in versions for mark in Mark)

    def build(message: Message) -> bytes:
        __traceback_hide__ = True
        data = message.body
        if _SEALED in data or has_marks(message.topic):
            data = _with_granted_fields(message, grants)
        timestamp = message.created_at.isoformat() if message.created_at else ""
        sequence = "" if message.sequence is None else f'"sequence":{message.sequence},'
        return (
            f'{{"id":"{message.id}","type":{json.dumps(message.topic)},'
            f'"timestamp":"{timestamp.replace("+00:00", "Z")}",'
            f'"version":{message.schema_version},{sequence}"data":{data}}}'
        ).encode()

    return build


def is_granted(pointer: str, grants: Sequence[str]) -> bool:
    """Return whether an endpoint may receive the personal field at this JSON pointer.

    It may if one of ``grants`` is ``*``, or is the pointer of the field or of an object that
    contains it. Within a pointer, ``*`` matches any name or index.
    """
    steps = pointer.split("/")
    for grant in grants:
        wanted = grant.split("/")
        if grant == ALL_FIELDS or (
            len(wanted) <= len(steps)
            and all(one in ("*", other) for one, other in zip(wanted, steps, strict=False))
        ):
            return True
    return False


def useless_grants(grants: Sequence[str]) -> list[str]:
    """Return those of the grants that match no field of any event type that is sent as a webhook."""
    topics = set(webhook_topics())
    schemas = [each.sensitive_fields for each in all_event_types() if each.topic in topics]
    pointers = (each for each in grants if each != ALL_FIELDS)
    return [each for each in pointers if not any(fields.can_select(each) for fields in schemas)]


def _with_granted_fields(message: Message, grants: Sequence[str]) -> str:
    __traceback_hide__ = True
    holder: list[Any] = [read_json(message.body)]
    to_decrypt = []
    for member in find_personal_fields(message.topic, holder):
        if not is_granted(member.pointer, grants):
            if isinstance(member.container, dict):
                del member.container[member.key]
            else:
                member.replace(None)  # The other items of an array keep their positions.
        elif is_wrapper(member.value):
            to_decrypt.append(member)
        else:
            to_decrypt += find_encrypted_fields(member.value, member.pointer)
    if to_decrypt:
        _decrypt(to_decrypt, message)
        null_erased(holder)
    return json.dumps(holder[0], separators=(",", ":"))


def _decrypt(members: Sequence[Member], message: Message) -> None:
    __traceback_hide__ = True
    try:
        with in_tenant_of(message):
            decrypt_fields(members, keyring(), message.topic, message.id)
    except UnknownTenant as missing:
        # The last events of a deleted tenant are still sent, unless their keys were deleted with it.
        try:
            decrypt_fields(members, keyring(), message.topic, message.id)
        except (EncryptionError, DatabaseError) as error:
            if isinstance(error, DatabaseError) and not is_missing_table(error):
                raise
            raise missing from None
