"""Celery apps whose calls go through the outbox, for one test each."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from django_outbox import conf
from django_outbox.durable.calls import app as celery_app
from django_outbox.publishers.registry import close_publishers


@pytest.fixture
def no_app_stays(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Only this test's relays know the apps that it makes."""
    with monkeypatch.context() as patched:
        patched.setattr(conf, "_added", {})
        patched.setattr(celery_app, "_installed", {})
        conf._read.cache_clear()
        yield
    close_publishers()
    conf._read.cache_clear()
