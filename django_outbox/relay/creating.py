"""Create the relay that a command or a task runs.

E-mail needs relays of its own, so that a slow mail server cannot delay events. They are in
mail/relays.py, which only a project that sends mail through the outbox imports.
"""

from __future__ import annotations

from typing import Any

from django_outbox.conf import OutboxSettings, outbox_settings, with_call_route, without_mail
from django_outbox.databases import Database
from django_outbox.messages.routing import Kind
from django_outbox.relay.loop import Relay


def create_relay(
    database: Database | None = None, settings: OutboxSettings | None = None, **options: Any
) -> Relay:
    """Return a relay whose ``run()`` and ``drain()`` serve all routes. The arguments are ``Relay``'s."""
    settings = with_call_route(settings or outbox_settings())
    if settings.routes.of_kind(Kind.MAIL).routes:
        from django_outbox.mail.relays import RelayWithMail

        return RelayWithMail(database, settings, **options)
    return Relay(database, without_mail(settings), **options)
