"""Stop a handler that still unwraps a CloudEvent which has arrived without its content type.

Version 0.9.0 gave a handler the whole envelope of such an event, and it now gets the data. ``payload["data"]``
fails by itself, but ``payload.get("type")`` or ``"data" in payload`` would make the handler skip every event.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from django_outbox.exceptions import RejectMessage
from django_outbox.messages import Message

#: The header of such an event. Its value is the message's id, so a copy in another event means nothing.
HEADER: Final = "outbox-unlabelled"


def marked(message: Message) -> Message:
    """Return the message with the header that says that its envelope was once its payload."""
    return replace(message, headers={**message.headers, HEADER: str(message.id)})


def guard_payload(message: Message) -> None:
    """If the message is marked, make its payload refuse to be used as an envelope."""
    if HEADER not in message.headers or message.headers[HEADER] != str(message.id):
        return
    if isinstance(message.payload, dict):
        vars(message)["payload"] = _Data(message.payload)


def unguarded(payload: Any) -> Any:
    """Return the payload for a library that looks up optional fields, as pydantic does."""
    return dict(payload) if isinstance(payload, _Data) else payload


class _Data(dict[str, Any]):
    def get(self, key: str, default: Any = None, /) -> Any:
        if default is not self:  # A handler with payload.get("data", payload) accepts both forms.
            self._refuse_attribute(key)
        return super().get(key, default)

    def __contains__(self, key: object, /) -> bool:
        self._refuse_attribute(key)
        return super().__contains__(key)

    def _refuse_attribute(self, key: object) -> None:
        if key in ("data", "type", "source", "specversion") and not super().__contains__(key):
            raise RejectMessage(
                f"the handler looks for {key!r} in the payload, which is the CloudEvent's data and no"
                " longer its envelope. Use message.payload and message.topic, and requeue the message."
                f" If {key!r} is an optional field of the data, look for it in dict(message.payload)"
            )
