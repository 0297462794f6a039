import pytest
from django.core import mail
from django.core.mail import DNS_NAME

from django_outbox.publishers.registry import close_publishers
from tests.support.mail_services import ANSWERS, MailService, anymail_settings
from tests.support.smtp import OUTBOX_BACKEND, SmtpServer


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


@pytest.fixture
def service(database, settings, outbox_settings, monkeypatch):
    """The server. ``service.use(name)`` makes Anymail's backend of that name the real backend."""
    monkeypatch.setattr(mail.DNS_NAME, "_fqdn", "shop.example", raising=False)  # no look-up
    monkeypatch.setenv("no_proxy", "*")

    def use(name, url=None, **options):
        server.backend = f"anymail.backends.{name}.EmailBackend"
        server.answer = lambda body: (200, ANSWERS[name])
        settings.EMAIL_BACKEND = OUTBOX_BACKEND
        settings.ANYMAIL = {**anymail_settings(name, url or server.url), **options}
        outbox_settings(MAIL={"BACKEND": server.backend, "MAX_ATTEMPTS": 3})

    with MailService() as server:
        server.use = use
        yield server
        close_publishers()
