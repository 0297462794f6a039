from datetime import timedelta

import pytest


@pytest.fixture(autouse=True)
def short_delays(settings):
    soon = timedelta(milliseconds=1)
    delays = {"BACKOFF_BASE": soon, "BACKOFF_CAP": soon}
    settings.OUTBOX = {**settings.OUTBOX, **delays, "BREAKER_CAP": soon * 50, "CONSUMERS": delays}


@pytest.hookimpl(tryfirst=True)  # before -m chooses
def pytest_collection_modifyitems(items):
    """Let a class of inherited tests name the suite of each: ``suites = {part of a name: mark}``."""
    for item in items:
        suites = getattr(getattr(item, "cls", None), "suites", {})
        if mark := next((mark for part, mark in suites.items() if part in item.name), None):
            item.add_marker(mark)
