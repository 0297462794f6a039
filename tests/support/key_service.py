"""A key provider that a test can take down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.test import override_settings

from django_outbox.encryption.keys.keyrings import Keyring


class UnreachableKeys:
    local = False

    def load(self, name: str) -> Keyring:
        raise ConnectionRefusedError


@contextmanager
def key_provider_down() -> Iterator[None]:
    """Behave like a process that started while the service behind its keyring was down."""
    encryption = settings.OUTBOX_ENCRYPTION
    rings = {**encryption["KEYRINGS"], "default": {"BACKEND": f"{__name__}.UnreachableKeys"}}
    with override_settings(OUTBOX_ENCRYPTION={**encryption, "KEYRINGS": rings}):
        yield
