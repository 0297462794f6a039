import pytest

from django_outbox.celery_workers.passes import consuming, running
from django_outbox.databases.base import Database
from django_outbox.deliveries import dispatch
from django_outbox.models import paused as state
from django_outbox.relay import health, unroutable
from tests.support.celery_shop import shop

__all__ = ["shop"]


@pytest.fixture
def no_hurry(monkeypatch):
    """Keep a slow machine from ending a slice, asking for help, or repeating a periodic query."""
    monkeypatch.setattr(running, "slice_for", lambda *args: 3600)
    monkeypatch.setattr(consuming, "_WORTH_HELP", 3600)
    monkeypatch.setattr(dispatch, "CLAIM_SECONDS", 3600)
    monkeypatch.setattr(state, "INTERVAL", 3600)
    monkeypatch.setattr(health, "HEARTBEAT_INTERVAL", 3600)
    monkeypatch.setattr(unroutable, "_SEARCH_INTERVAL", 3600)
    monkeypatch.setattr(Database, "require_primary", lambda self: None)
