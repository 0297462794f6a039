"""Undo the declarations of tests that register their own event types."""

from django_outbox.encryption.subjects import topic_subjects
from django_outbox.event_types import registry


def forget_event_type(topic, version):
    registry._registered.pop((topic, version), None)
    topic_subjects.pop((topic, version), None)
    registry._event_types_of.cache_clear()
    registry.marking_event_types.cache_clear()
    if versions := [known for other, known in registry._registered if other == topic]:
        registry._latest[topic] = max(versions)
    else:
        registry._latest.pop(topic, None)


def forget_upcaster(topic, version):
    registry._upcasters.pop((topic, version), None)


def forget_webhook_event(topic, version):
    from django_outbox.webhooks.outgoing import declarations

    declarations._declared.pop((topic, version), None)
