"""System checks of incoming webhooks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core import checks
from django.db import router
from django.urls import URLPattern, URLResolver, get_resolver

from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.encryption.conf import DEFAULT, encryption_settings
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import INCOMING_WEBHOOKS
from django_outbox.models import OutboxMessage
from django_outbox.webhooks.incoming.models import ReceivedWebhook
from django_outbox.webhooks.incoming.senders import SETTING, configured_senders, read_sender
from django_outbox.webhooks.incoming.verifiers import Shopify, Stripe


def check_incoming(**kwargs: Any) -> list[checks.CheckMessage]:
    """Check the configuration of incoming webhooks.

    The entries of ``OUTBOX_WEBHOOKS["INCOMING"]`` must be valid, and must match the webhook views
    and the consumers' patterns. A keyring and the table of received ids must be available.
    """
    found = list(_check_senders())
    # Other checks report invalid settings of the outbox and of encryption.
    with suppress(ImproperlyConfiguredOutbox, EncryptionError):
        found += _check_consumers()
        found += _check_storage() if configured_senders() else ()
    return found


def _check_senders() -> Iterator[checks.CheckMessage]:
    has_urls = bool(getattr(settings, "ROOT_URLCONF", None))
    in_urls = list(_senders_in(get_resolver().url_patterns)) if has_urls else []
    for name in dict.fromkeys([*configured_senders(), *in_urls]):
        for problem, hint in read_sender(name)[1]:
            yield checks.Error(problem, hint=hint or None, id="django_outbox_webhooks.E020")


def _senders_in(patterns: Iterable[URLPattern | URLResolver]) -> Iterator[str]:
    for pattern in patterns:
        if isinstance(pattern, URLResolver):
            yield from _senders_in(pattern.url_patterns)
        elif name := getattr(getattr(pattern, "callback", None), "webhook_sender", None):
            yield name


def _check_storage() -> Iterator[checks.CheckMessage]:
    if DEFAULT not in encryption_settings().providers:
        yield checks.Error(
            "Incoming webhooks are stored encrypted, but no keyring is configured.",
            hint="Set OUTBOX_ENCRYPTION['KEYRINGS_FROM_ENV'] to True, and set OUTBOX_KEYRING.",
            id="django_outbox_webhooks.E021",
        )
    alias = outbox_alias()
    if router.allow_migrate_model(alias, OutboxMessage) and not router.allow_migrate_model(
        alias, ReceivedWebhook
    ):
        yield checks.Error(
            f"The ids of incoming webhooks are written together with the outbox, but the routers do not"
            f" create their table in {alias!r}.",
            hint="Route the app django_outbox_webhooks like the app django_outbox.",
            id="django_outbox_webhooks.E022",
        )


def _check_consumers() -> Iterator[checks.CheckMessage]:
    if not configured_senders():
        return  # A worker need not have the senders' secrets.
    known = {*configured_senders(), "*", "#"}
    for consumer in all_consumers():
        for pattern in consumer.patterns:
            first, name, *rest = [*pattern.split("."), ""]
            if first == INCOMING_WEBHOOKS and (
                name not in known or (name != "#" and len(rest) < 2)
            ):
                yield checks.Error(
                    f"The consumer {consumer.name!r} handles {pattern!r}, which no sender can produce.",
                    hint=f"Write '{INCOMING_WEBHOOKS}.<sender>.<event type>' with a sender from {SETTING}.",
                    id="django_outbox_webhooks.E023",
                )
            elif first == INCOMING_WEBHOOKS and _is_too_short(name, rest[:-1]):
                yield checks.Error(
                    f"The consumer {consumer.name!r} handles {pattern!r}, but each event type of this"
                    " sender has several words.",
                    hint="'*' matches one word. Use '#' for any number of words.",
                    id="django_outbox_webhooks.E023",
                )


def _is_too_short(name: str, words: list[str]) -> bool:
    """Return whether these words of a pattern can match only event types that the sender never has."""
    sender, _ = read_sender(name)
    has_long_types = sender is not None and isinstance(sender.verifier, Stripe | Shopify)
    return has_long_types and len(words) == 1 and words != ["#"]
