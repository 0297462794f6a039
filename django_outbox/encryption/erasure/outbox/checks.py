"""The system check of events that have a subject, and of the events that announce erasures."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.conf import settings as django_settings
from django.core.checks import CheckMessage
from django.core.checks import Error as CheckError

from django_outbox.conf import has_receive_setting, outbox_settings
from django_outbox.consumers.registry import consumers_for, registry_problems
from django_outbox.databases import outbox_alias
from django_outbox.encryption.subjects import topic_subjects
from django_outbox.messages.routing import Kind
from django_outbox.operations.receivers import is_in_process


def check_subjects(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check the setup for per-person encryption keys and for erasure.

    If an event type names a ``subject`` or ``ERASURE_TOPIC`` is set, the keys must be stored in the
    outbox's SQL database. The erasure topic must also have a route.
    """
    settings = outbox_settings()
    if not (topic_subjects or settings.erasure_topic):
        return
    problem: str | None = "'django_outbox.encryption' is not in INSTALLED_APPS."
    if apps.is_installed("django_outbox.encryption"):
        from django_outbox.encryption.erasure.keys import database_problem

        problem = database_problem(outbox_alias())
    if problem:
        yield CheckError(
            f"An event type names a subject or OUTBOX['ERASURE_TOPIC'] is set, but {problem}",
            hint="A person's key must be written in the same SQL transaction as their events.",
            id="django_outbox.E150",
        )
    for name, topic, call in (
        ("ERASURE_TOPIC", settings.erasure_topic, "erasure"),
        ("BEGIN_ANEW_TOPIC", settings.begin_anew_topic, "begin_anew()"),
    ):
        if not topic or settings.routes.route_for(topic) is not None:
            continue
        yield CheckError(
            f"No route matches OUTBOX[{name!r}], so every {call} would fail.",
            hint=f"Add a pattern for {topic!r} to OUTBOX['ROUTES'].",
            id="django_outbox.E151",
        )
    yield from _check_announced()


def _check_announced() -> Iterator[CheckMessage]:
    """Report the topics whose personal fields other services get without hearing of erasures."""
    erasure_topic = outbox_settings().erasure_topic
    if not erasure_topic and "ERASURE_TOPIC" in getattr(django_settings, "OUTBOX", {}):
        return  # The project has said that it tells nobody.
    told = _queues_of(erasure_topic) if erasure_topic else set()
    shared = {topic for (topic, _), each in topic_subjects.items() if not each.has_own_key}
    for topic in sorted(shared):
        if _queues_of(topic) - told or (not erasure_topic and _is_only_published(topic)):
            yield CheckError(
                f"Other services can decrypt the personal fields of {topic!r}, but they do not hear"
                " when a person is erased.",
                hint="Set OUTBOX['ERASURE_TOPIC'], and send that topic to the same services. If they"
                " keep no personal data, or you tell them in another way, set it to ''.",
                id="django_outbox.E152",
            )


def _queues_of(topic: str) -> set[str]:
    """Return the queues of ``SEND_TO`` that get the topic."""
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    return set(route.publishers if route else ()) & set(settings.celery.send_to)


def _is_only_published(topic: str) -> bool:
    """Return whether the topic goes to a broker, and no consumer shows that this project is its receiver."""
    route = outbox_settings().routes.route_for(topic)
    if route is None or registry_problems() or consumers_for(topic) or has_receive_setting():
        return False
    return route.kind is Kind.DEBEZIUM or not all(map(is_in_process, route.publishers))
