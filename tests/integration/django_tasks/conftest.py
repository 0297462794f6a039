"""A project whose tasks go through the outbox, and are run by its relay."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import django
import pytest

from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import Database

BACKEND = "django_outbox.django_tasks.OutboxBackend"
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}

if django.VERSION < (6, 0):
    # The environments of tox with newer versions run them.
    collect_ignore = [
        "tasks.py",
        "test_deliveries.py",
        "test_isolation.py",
        "test_kafka.py",
        "test_keys.py",
        "test_outages.py",
        "test_results.py",
        "test_tasks.py",
        "test_unruly.py",
    ]


@pytest.fixture
def project(
    database: Database, settings: Any, outbox_settings: Any
) -> Iterator[Callable[..., None]]:
    """The settings of such a project; call it for other options of the backend."""

    def configure(**options: Any) -> None:
        settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": options}}

    configure()
    outbox_settings(PUBLISHERS=LOCAL)
    with isolated_registry():
        from django_outbox.django_tasks.calls import register_consumer

        register_consumer()
        yield configure
