"""Event types: what the payloads of a topic look like, and which of their members are personal."""

from django_outbox.event_types.instances import typed_message
from django_outbox.event_types.registry import InvalidEventType, event_type, upcasts
from django_outbox.event_types.sealed_member import SealedMember

__all__ = ["InvalidEventType", "SealedMember", "event_type", "typed_message", "upcasts"]
