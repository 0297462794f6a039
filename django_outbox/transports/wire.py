"""Convert a message to and from headers and a body, in the binary mode of CloudEvents.

Any transport that can carry headers and a body can use this format.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from django_outbox.exceptions import MalformedMessage
from django_outbox.messages import HeaderValue, Message, json_fault, read_json
from django_outbox.messages.amqp import received_headers
from django_outbox.messages.cloudevents import PREFIXES, attributes_of, read_event, split_headers
from django_outbox.transports.sizes import refuse_large_payload, refuse_oversized

_CONTENT_TYPE: Final = "content-type"


def encode(message: Message) -> tuple[dict[str, HeaderValue], bytes]:
    """Return the headers and the body with which to send the message. The headers can be stored as JSON."""
    attributes = {PREFIXES[0] + name: value for name, value in attributes_of(message).items()}
    own = {name: value for name, value in message.headers.items() if name.lower() != _CONTENT_TYPE}
    return own | attributes, message.body.encode()


def decode(headers: Mapping[str, Any], body: bytes, *, attempt: int = 1) -> Message:
    """Return the message that ``encode()``, or another producer of CloudEvents, has written.

    :raises MalformedMessage: It is not a CloudEvent with JSON data, or it exceeds ``MAX_MESSAGE_BYTES``.
    """
    refuse_oversized(headers, body)
    attributes, others = split_headers(headers)
    content_type = None
    for name in list(others):
        if name.lower() == _CONTENT_TYPE:
            content_type = others.pop(name)
    message = read_event(attributes, received_headers(others), body, content_type, attempt=attempt)
    return require_json(message)


def require_json(message: Message) -> Message:
    """Return the message, or raise ``MalformedMessage`` if its payload is too large or not valid JSON."""
    refuse_large_payload(message.body)
    try:
        read_json(message.body)  # The result is not kept, because each handler gets its own copy.
    except (ValueError, RecursionError) as error:
        raise MalformedMessage("body", json_fault(error)) from None
    return message
