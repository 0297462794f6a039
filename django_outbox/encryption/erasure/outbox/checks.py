"""The system check of events that have a subject, and of the events that announce erasures."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage
from django.core.checks import Error as CheckError

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.encryption.subjects import topic_subjects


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
