"""A message that a Celery worker has received for a consumer task, in the form in which it can be kept.

Such a message comes from ``CeleryPublisher``, or from a call such as ``task.delay(payload)``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Self

from kombu import serialization
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.utils import json as kombu_json

from django_outbox.brokers.celery.events.arrivals import arrival_of, outline_of
from django_outbox.brokers.celery.events.format import from_task_message
from django_outbox.brokers.celery.events.options import LATER_STEPS
from django_outbox.conf import outbox_settings
from django_outbox.deliveries.receiving import Arrival
from django_outbox.exceptions import MalformedMessage
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.messages import JSON_CONTENT_TYPE, Message
from django_outbox.messages.amqp import from_amqp, is_plain_event
from django_outbox.messages.cloudevents import payload_text
from django_outbox.messages.received import NotStorableYet
from django_outbox.transports.dead_letters import DeadLetter, RawLetter, letter_of, text_of
from django_outbox.transports.headers import QUEUE
from django_outbox.transports.sizes import refuse_oversized

#: The AMQP properties that stand in for the missing attributes of a CloudEvent.
_PROPERTIES: Final = ("message_id", "type", "correlation_id", "timestamp", "app_id")
#: In Celery's protocol 1, these headers are in the body.
_IN_BODY: Final = ("task", "id", "eta", "expires", "retries")


class Properties(NamedTuple):
    """The ``ReceivedProperties`` of a task message."""

    headers: Mapping[str, Any]
    content_type: Any
    content_encoding: Any
    message_id: Any = None
    type: Any = None
    correlation_id: Any = None
    timestamp: Any = None
    app_id: Any = None
    fault: str = ""


@dataclass(frozen=True, slots=True)
class ReceivedCall:
    """What a worker has received, without its connection."""

    queue: str
    properties: Properties = field(repr=False)
    body: bytes = field(repr=False)
    routing_key: str = ""

    @classmethod
    def of(cls, message: Any, queue: str, old_body: Mapping[str, Any] | None = None) -> Self:
        """Copy a message of kombu. ``old_body`` is its decoded body if it has Celery's protocol 1."""
        __traceback_hide__ = True
        headers = dict(message.headers)
        headers.pop("compression", None)  # kombu has decompressed the body.
        if old_body is not None:
            headers |= {name: old_body[name] for name in _IN_BODY if name in old_body}
        others = {name: message.properties.get(name) for name in _PROPERTIES}
        properties = Properties(headers, message.content_type, message.content_encoding, **others)
        body = message.body or b""
        return cls(queue, properties, body.encode() if isinstance(body, str) else bytes(body))

    @classmethod
    def restored(cls, raw: RawLetter) -> Self:
        """Rebuild a message from the content of its dead letter."""
        __traceback_hide__ = True
        text, body = (value or b"" for _, value in raw)
        envelope = kombu_json.loads(text)
        headers = {**envelope["headers"], **envelope["added"]}
        others = {name: envelope["properties"].get(name) for name in _PROPERTIES}
        types = envelope["content_type"], envelope["content_encoding"]
        return cls(headers[QUEUE], Properties(headers, *types, **others), body)

    @property
    def headers(self) -> Mapping[str, Any]:
        return self.properties.headers

    def raw(self, added: Mapping[str, Any]) -> RawLetter:
        """Return the content of the message's dead letter, which has the ``added`` headers."""
        __traceback_hide__ = True
        envelope = {
            "headers": self.headers,
            "added": added,
            "properties": {name: getattr(self.properties, name) for name in _PROPERTIES},
            "content_type": self.properties.content_type,
            "content_encoding": self.properties.content_encoding,
        }
        return [("envelope", kombu_json.dumps(envelope).encode()), ("body", self.body)]

    def letter(self) -> DeadLetter:
        """Return the message as it is shown among the dead letters."""
        return letter_of(self.headers, self.body, self._decode)

    def without_times(self) -> Self:
        """Return the message without its ``eta`` and ``expires``, because an operator has requeued it."""
        if self._is_plain_event:
            return self
        headers = {**self.headers, "eta": None, "expires": None}
        return replace(self, properties=self.properties._replace(headers=headers))

    def arrival(self, app: Any) -> Arrival | None:
        """Return the event to store, or raise ``MalformedMessage``."""
        __traceback_hide__ = True
        if not self._is_plain_event:
            return arrival_of(self._as_json(app), app.tasks)
        if self.queue not in outbox_settings().celery.receive_from:
            raise NotStorableYet(
                "message",
                "is a CloudEvent that names no task. List its queue in"
                " OUTBOX['CELERY']['RECEIVE_FROM'], and then requeue it",
            )
        return arrival_of(self, app.tasks)

    def outline(self, app: Any) -> Arrival | None:
        """Return a refused message as far as it can be read, or None if that shows no aggregate."""
        return outline_of(self, app.tasks)

    @property
    def _is_plain_event(self) -> bool:
        return is_plain_event(self.headers, self.properties.content_encoding)

    def _decode(self, body: bytes) -> Message:
        __traceback_hide__ = True
        if self._is_plain_event:
            return from_amqp(self.properties, body)
        task, task_id = (text_of(self.headers.get(name)) for name in ("task", "id"))
        return from_task_message(self.headers, body, task, task_id)

    def _as_json(self, app: Any) -> Self:
        """Return the message in Celery's protocol 2 and in JSON, whichever serializer it has."""
        __traceback_hide__ = True
        properties = self.properties
        if not text_of(self.headers.get("id")):
            raise MalformedMessage("id", "is missing")
        refuse_oversized(self.headers, self.body)
        accepted = serialization.prepare_accept_content(app.conf.accept_content)
        try:
            call = serialization.loads(
                self.body, properties.content_type, properties.content_encoding, accept=accepted
            )
        except ContentDisallowed:
            raise NotStorableYet(
                "content_type", "is not allowed by Celery's setting accept_content"
            ) from None
        except DecodeError:  # Its text may quote the body.
            raise MalformedMessage("body", "cannot be decoded") from None
        if isinstance(call, Mapping):
            call = [
                call.get("args"),
                call.get("kwargs"),
                {key: call.get(key) for key in LATER_STEPS},
            ]
        headers = {"lang": "py", **self.headers}
        properties = properties._replace(headers=headers, content_type=JSON_CONTENT_TYPE)
        return replace(
            self,
            properties=properties,
            body=payload_text("argument", call, ExactJSONEncoder).encode(),
        )
