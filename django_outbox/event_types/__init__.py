"""Event types, which define the payload of a topic and mark the fields with personal data."""

from django_outbox.event_types.instances import typed_message
from django_outbox.event_types.registry import InvalidEventType, event_type, upcasts
from django_outbox.event_types.sealed_member import SealedMember

__all__ = ["InvalidEventType", "SealedMember", "event_type", "typed_message", "upcasts"]
