"""Store an e-mail or an incoming webhook as an outbox row, and read it again.

Such a *document* has no schema that could mark its personal fields, so all of it is encrypted as one
value, in the payload's field ``content``. Key rotation finds that field like any other encrypted field.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final
from uuid import UUID, uuid7

from django_outbox.context import current_context
from django_outbox.databases import Database
from django_outbox.databases.features import size_limit
from django_outbox.databases.rows import NewMessage
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, open_member, seal_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.keyrings import Keyring
from django_outbox.event_types.sealing import CONTENT
from django_outbox.exceptions import MessageTooLarge
from django_outbox.messages import HeaderValue, Message
from django_outbox.messages.routing import Kind
from django_outbox.observers import carried_headers
from django_outbox.producer.storing import insert
from django_outbox.producer.validation import byte_length, headers_of
from django_outbox.tenants import TENANT_HEADER, enqueuing_tenant

_POINTER: Final = f"/{CONTENT}"
#: A payload of up to this many bytes fits into every supported database, so its size is not
#: checked.
ALWAYS_FITS: Final = 512 * 1024
#: The number of bytes that are reserved for the rest of the INSERT statement, besides the payload.
_OVERHEAD: Final = 64 * 1024


def write_document(
    database: Database,
    kind: Kind,
    topic: str,
    content: Any,
    *,
    ring: Keyring | None,
    public: Mapping[str, Any],
    message_id: UUID | None = None,
    correlation_id: str = "",
    delay: timedelta = timedelta(0),
    index_tag: str = "",
    own_headers: Mapping[str, str] | None = None,
) -> UUID:
    """Write an e-mail or an incoming webhook to the outbox, and return its message id.

    A transaction must be open.

    :param content: The e-mail or webhook, as a value that can be stored as JSON.
    :param ring: The keyring that encrypts the content, or None to store it in plaintext.
    :param public: Other fields of the payload, which are always stored in plaintext.
    :param own_headers: Headers that never reach a broker, so their size is not limited.

    :raises MessageTooLarge: If the database cannot store a row of this size. Nothing is written.
    """
    __traceback_hide__ = True
    identity = message_id or uuid7()
    # As JSON text, the content has no NUL, lone surrogate or nesting that a database could refuse.
    stored: Any = json.dumps(content, separators=(",", ":"))
    if ring is not None:
        verify_for_writing(ring, database.alias)
        place: dict[str, Any] = {"topic": topic, "message_id": identity, "pointer": _POINTER}
        stored = wrap(seal_member(stored, keyring=ring, **place))
    payload = {**public, CONTENT: stored}
    text = json.dumps(payload)
    refuse_unstorable(database, topic, text)
    tenant = enqueuing_tenant()
    given: dict[str, HeaderValue] = {}
    if tenant is not None:
        given[TENANT_HEADER] = tenant
    headers, headers_text = headers_of(topic, carried_headers(topic, identity, given))
    if own_headers:
        headers |= own_headers
        headers_text = json.dumps(headers, ensure_ascii=False)
    context = current_context()
    row = NewMessage(
        identity,
        topic,
        schema_version=1,
        aggregate_type="",
        aggregate_id="",
        sequence=None,
        payload=text,
        headers=headers_text,
        correlation_id=correlation_id or context.correlation_id,
        causation_id=context.causation_id,
        size=len(text) + byte_length(headers_text),
        index_tag=index_tag,
        kind=kind.value,
        delay=delay,
        is_fresh=message_id is None,
    )
    insert(database, row, payload, headers)
    return identity


def read_document(message: Message) -> Any:
    """Return the e-mail or incoming webhook that is stored in the message, decrypted if necessary.

    Raises ``EncryptionError`` if the content is encrypted and cannot be decrypted.
    """
    __traceback_hide__ = True
    stored = message.payload[CONTENT]
    if is_wrapper(stored):
        stored = open_member(
            stored[WRAPPER],
            keyring=keyring(),
            topic=message.topic,
            message_id=message.id,
            pointer=_POINTER,
        )
    return json.loads(stored)


def refuse_unstorable(database: Database, topic: str, text: str) -> None:
    """Raise ``MessageTooLarge`` for a payload that would make the server drop the connection."""
    __traceback_hide__ = True
    if len(text) <= ALWAYS_FITS:
        return
    measured = size_limit(database.connection, text)
    if not measured:
        return
    size, limit, setting = measured
    if size > limit - _OVERHEAD:
        raise MessageTooLarge(topic, size, limit - _OVERHEAD, setting=setting)
