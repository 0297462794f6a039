"""The shop's event types. All have one personal field, and the order events are also webhooks."""

from django.conf import settings

from django_outbox.event_types import event_type
from django_outbox.webhooks import webhook_event

SCHEMA = {
    "type": "object",
    "properties": {
        "fate": {"type": "string"},
        "customer": {"type": "string", "x-gdpr-sensitive": True},
        "account": {"type": "integer"},
        "order": {"type": "integer"},
        "filler": {"type": "string"},
    },
    "required": ["fate", "customer"],
    "additionalProperties": False,
}

for topic in ("order.changed", "order.flagged", "charge.due", "note.made", "void.changed"):
    definition = event_type(topic)(type("Event", (), {"schema": SCHEMA}))
    if topic.startswith("order.") and settings.SHOP.webhooks:
        webhook_event(owner="/account")(definition)
