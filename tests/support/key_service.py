"""Keys to rotate to, and a key provider that a test can take down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.test import override_settings

from django_outbox.encryption.keys.keyrings import Keyring

NEW_KEY = "2027a:primary:o1dJz1bJ4bNq9RkXwzKD8l8Xrme4S8s0mAKK5s0q2Wc="
NEW_INDEX_KEY = "i2:primary:Yb0mQk0lY3l0J3E5cW1sZDhmN2c2aDVqNGszbDJtMW4="
OLD_KEY = "2026a:retired:ViH1cIZhaByRskHXdEwbcC/ihLuaMwu7j3wdF3W6uYs="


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
