import pytest

from django_outbox.consumers.registry import isolated_registry
from tests.support.deliveries import SETTINGS


@pytest.fixture
def transport(database, outbox_settings):
    """Route every topic to the database publisher, and start without consumers."""
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield
