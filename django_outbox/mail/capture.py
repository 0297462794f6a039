"""Capture mail in tests instead of sending it."""

from __future__ import annotations

from django.core.mail.backends import locmem
from django.core.mail.backends.base import BaseEmailBackend

from django_outbox.mail.publisher import MailPublisher
from django_outbox.parts import defined_mailers


def capturing_publisher(alias: str) -> MailPublisher:
    """Return a publisher that appends mail to ``django.core.mail.outbox``, whatever the settings say."""
    return MailPublisher(alias, {}, backend_for=_in_memory)


def _in_memory(mailer: str) -> BaseEmailBackend:
    return locmem.EmailBackend() if defined_mailers() is None else locmem.EmailBackend(alias=mailer)
