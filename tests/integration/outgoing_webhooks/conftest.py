import socket
from contextlib import closing

import pytest
from django.contrib.auth.models import User

from django_outbox.event_types.registry import find_event_type
from django_outbox.webhooks import create_endpoint, webhook_event
from tests.support.webhook_receiver import Receiver
from tests.support.webhooks import LOOPBACK, OUTBOX, event_types


@pytest.fixture(autouse=True)
def configure(settings, monkeypatch):
    """Set up webhooks, and return a function that changes ``OUTBOX_WEBHOOKS``.

    No name server is asked: ``hooks.test`` is loopback, and no other name exists.
    """
    resolve = socket.getaddrinfo

    def only_loopback(host, port, *args, **kwargs):
        if host not in ("hooks.test", "localhost", "127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "unknown in tests")
        return resolve("127.0.0.1", port, *args, **kwargs)

    def change(**keys):
        settings.OUTBOX_WEBHOOKS = {**settings.OUTBOX_WEBHOOKS, **keys}

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    settings.OUTBOX, settings.OUTBOX_WEBHOOKS = OUTBOX, LOOPBACK
    with event_types():
        yield change


@pytest.fixture
def model_owners(configure):
    """Let users own ``order.placed`` and groups own ``order.paid``. ``person.added`` keeps its plain id."""
    for topic, model in {"order.placed": User, "order.paid": "auth.Group"}.items():
        webhook_event(owner="/account", owner_model=model)(find_event_type(topic, 1).definition)


@pytest.fixture
def receiver():
    with closing(Receiver()) as server:
        yield server


@pytest.fixture
def endpoint(database, receiver):
    """A function that creates an endpoint at a path of the receiver."""

    def create(path="/", owner="a", topics=("#",), **options):
        return create_endpoint(owner=owner, url=receiver.url(path), topics=topics, **options)

    return create
