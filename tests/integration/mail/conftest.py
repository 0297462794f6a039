import pytest
from django.core.mail import DNS_NAME

from django_outbox.publishers.registry import close_publishers
from tests.support.smtp import SmtpServer


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(DNS_NAME, "_fqdn", "shop.example", raising=False)  # no look-up
    server = SmtpServer()
    server.start()
    yield server
    server.may_answer.set()
    close_publishers()
    server.stop()


@pytest.fixture
def smtp(server, database, settings):
    """The server of a project that sends its mail through the outbox."""
    for name, value in server.settings.items():
        setattr(settings, name, value)
    return server
