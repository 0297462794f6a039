"""Test helpers: ``Outbox`` for a project's tests, and a conformance suite for transports."""

from django_outbox.signals import consumer_failed
from django_outbox.testing.conformance import TransportConformance
from django_outbox.testing.messages import make_message
from django_outbox.testing.outbox import Outbox, OutboxTestMixin, ScriptedPublisher

__all__ = [
    "Outbox",
    "OutboxTestMixin",
    "ScriptedPublisher",
    "TransportConformance",
    "consumer_failed",
    "make_message",
]
