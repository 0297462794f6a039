"""An event type with a personal field, which a worker process knows if its test asks for that."""

from __future__ import annotations

import os

from django_outbox.event_types import event_type


class InvoiceSent:
    schema = {"type": "object", "properties": {"to": {"type": "string", "x-gdpr-sensitive": True}}}


if os.environ.get("CHILD_EVENTS"):
    event_type("invoice.sent")(InvoiceSent)
