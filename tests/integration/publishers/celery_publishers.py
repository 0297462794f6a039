"""Fixtures that create Celery publishers and the apps that they publish through."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery

from django_outbox.publishers.celery import CeleryPublisher

TASKS = {"invoice.*": "ledger.book", "order.#": "orders.take"}
Publish = Callable[..., CeleryPublisher]


@pytest.fixture
def publisher() -> Iterator[Publish]:
    """Makes publishers; their options are given."""
    made: list[CeleryPublisher] = []

    def of(**options: Any) -> CeleryPublisher:
        made.append(CeleryPublisher("tasks", {"TASKS": TASKS, **options}))
        return made[-1]

    yield of
    for each in made:
        each.close()


@pytest.fixture
def app_on(monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Makes a Celery app on a broker; the path that APP names it by."""

    def make(url: str, **conf: Any) -> str:
        app = Celery("project", broker=url, set_as_current=False)
        app.conf.update(conf)
        monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
        return f"{__name__}:app"

    return make
