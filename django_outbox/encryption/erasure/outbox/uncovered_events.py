"""Name in an erasure's report the event types and received events that no erasure reaches."""

from __future__ import annotations

from django.utils.translation import gettext, gettext_noop

from django_outbox.conf import celery_app_path
from django_outbox.databases import outbox_alias
from django_outbox.encryption.erasure.places import Erasure
from django_outbox.encryption.subjects import TopicSubject, topic_subjects
from django_outbox.event_types.registry import EventType, all_event_types
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage

_NAME = gettext_noop("uncovered event types")
_RECEIVED = gettext_noop("received events")


def report_uncovered_events(report: Erasure) -> None:
    """Add the topics that have personal fields but name no subject to the report."""
    uncovered = (e for e in all_event_types() if e.has_personal and not _has_subject(e))
    report.uncovered_events = list(dict.fromkeys(each.topic for each in uncovered))
    if report.uncovered_events:
        report.not_reached[_NAME] = gettext(
            "These event types have personal fields but name no subject, so their messages stay"
            " readable: %(topics)s. Add subject=… to each version, then run outbox_erase --again"
            " --all."
        ) % {"topics": ", ".join(report.uncovered_events)}
    if topics := uncovered_received_topics():
        report.not_reached[_RECEIVED] = gettext(
            "This project declares no subject for these events of other services, so they were not"
            " searched, and stay until they are pruned: %(topics)s. If they have personal data,"
            " declare their event types with subject=…, then run outbox_erase --again --all."
        ) % {"topics": ", ".join(topics)}


def uncovered_received_topics() -> list[str]:
    """Return the topics of the stored events of other services for which no subject is declared."""
    using = outbox_alias()
    if not (celery_app_path() and has_table(OutboxMessage, using)):
        return []
    covered = {each.topic for each in all_event_types() if _has_subject(each)}
    received = OutboxMessage.objects.using(using).filter(kind=Kind.RECEIVED)
    return sorted(set(received.order_by().values_list("topic", flat=True).distinct()) - covered)


def subject_option(topic: str, version: int) -> TopicSubject | None:
    """Return the ``subject`` option of this version of a topic, or else that of another version."""
    return topic_subjects.get((topic, version)) or next(
        (each for (other, _), each in topic_subjects.items() if other == topic), None
    )


def _has_subject(event_type: EventType) -> bool:
    option = subject_option(event_type.topic, event_type.version)
    fields = event_type.sensitive_fields
    return (
        option is not None
        and fields.describe(option.pointer)
        and not fields.protect(option.pointer)
    )
