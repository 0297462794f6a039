"""Find out from the settings which mailers use the outbox, and which backends really send their mail.

A *mailer* is an entry of Django's ``MAILERS`` setting. A project without that setting has one, "default".
"""

from __future__ import annotations

from typing import Final

from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends.base import BaseEmailBackend
from django.utils.module_loading import import_string

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import PublisherConfig
from django_outbox.messages.routing import MAIL, Kind, Route, fitting_topic
from django_outbox.parts import (
    DEFAULT_MAILER,
    MAIL_BACKENDS,
    defined_mailers,
    outbox_mailers,
)

_PUBLISHER: Final = "django_outbox.mail.publisher.MailPublisher"


def topic_of(mailer: str) -> str:
    """Return the outbox topic for mail sent with this ``MAILERS`` alias, such as
    ``django-mail.default``.
    """
    return fitting_topic(MAIL, mailer)


def mail_routes() -> dict[Route, PublisherConfig]:
    """Return a route and a publisher for each ``MAILERS`` alias that uses the outbox.

    Each alias has its own publisher, so that the outage of one mail server does not stop the
    others.
    """
    aliases = sorted(outbox_mailers(), key=lambda alias: alias == DEFAULT_MAILER)
    routes = {}
    for alias in aliases:
        # The last route also takes the mail of removed mailers, which must not reach a route for events.
        pattern = f"{MAIL}.#" if alias == aliases[-1] else topic_of(alias)
        route = Route(pattern, topic_of(alias), kind=Kind.MAIL)
        routes[route] = PublisherConfig(_PUBLISHER, {"MAILER": alias})
    return routes


def real_backend(mailer: str) -> BaseEmailBackend:
    """Return a new instance of the backend that really sends the mail of this ``MAILERS`` alias.

    The backend is not connected yet.

    Raises ``ImproperlyConfiguredOutbox`` if the backend cannot be created, or would store the mail again.
    """
    setting = "OUTBOX['MAIL']['BACKEND']"
    try:
        if defined_mailers() is None:
            backend = mail.get_connection(outbox_settings().mail.backend)
        else:
            setting = f"MAILERS[{mailer!r}]"
            handler = getattr(mail, "mailers")  # noqa: B009 - Django 6.1 and later
            backend = handler[mailer]
            if _stores_mail(backend):
                setting += "['OPTIONS']['using']"
                if backend.using is None:
                    raise ImproperlyConfigured("it is missing")
                backend = handler[backend.using]
    except (ImportError, ImproperlyConfigured, TypeError, ValueError) as error:
        raise ImproperlyConfiguredOutbox(
            f"{setting} must name the backend or mailer that sends the mail: {error}"
        ) from error
    if _stores_mail(backend):
        raise ImproperlyConfiguredOutbox(
            f"{setting} names the outbox's own backend, so mail would never be sent. Name a backend"
            " that sends mail, such as Django's SMTP backend."
        )
    sending: BaseEmailBackend = backend
    return sending


def real_backend_class(mailer: str) -> type | None:
    """Return the class of ``real_backend(mailer)``, or None if the settings name none.

    No instance is created, because only the relay needs the credentials for that.
    """
    defined = defined_mailers()
    try:
        path = outbox_settings().mail.backend
        if defined is not None:
            config = defined[mailer]
            if config.get("BACKEND") in MAIL_BACKENDS:
                config = defined[config["OPTIONS"]["using"]]
            path = config.get("BACKEND", "django.core.mail.backends.smtp.EmailBackend")
        found: type = import_string(path)
    except ImportError, LookupError, TypeError:
        return None
    return found


def _stores_mail(backend: object) -> bool:
    return getattr(backend, "stores_in_outbox", False)
