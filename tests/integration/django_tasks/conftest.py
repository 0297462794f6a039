"""A project whose tasks go through the outbox, and are run by its relay."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import Database

BACKEND = "django_outbox.django_tasks.OutboxBackend"
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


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
        from django_outbox.django_tasks.running import register_consumer

        register_consumer()
        yield configure
