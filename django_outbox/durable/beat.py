"""Keep beat from dropping durable calls while it still looks healthy. Without the keys, it ends.

Nothing would restart the beat of ``worker -B``, so that one waits for a key provider that is down. Every
beat waits for the database if a call cannot go to the broker instead, because beat never repeats a call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from time import sleep
from typing import Any, Final

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.state import is_worker
from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.durable.matching import is_durable
from django_outbox.encryption.conf import DEFAULT, keyring
from django_outbox.encryption.exceptions import EncryptionError, provider_outage
from django_outbox.encryption.keys.fingerprints import known_fingerprints, verify_for_writing
from django_outbox.parts import has_keyring

#: The seconds between two attempts to reach a key provider or the database.
_AGAIN: Final = 5.0

_is_beat: Final = ContextVar("django_outbox_beat", default=False)


class BeatLacksKeys(BaseException):
    """Ends beat with an error. Beat continues after an ``Exception``, and hides a ``SystemExit``."""


def verify_keys(service: Any) -> None:
    """End the beat that is starting if it has a durable task to call, but not the project's keys."""
    _is_beat.set(True)
    if not any(is_durable(service.app, each.task) for each in service.scheduler.schedule.values()):
        return
    alias = outbox_alias()
    with ending_beat_without_keys(), suppress(DatabaseError):  # Each call verifies the key too.
        try:
            if outbox_settings().celery.seal or has_keyring() or _others_have_keyring(alias):
                verify_for_writing(keyring(), alias)
        finally:
            connections[alias].close()


def _others_have_keyring(alias: str) -> bool:
    if not apps.is_installed("django_outbox.encryption"):
        return False
    rows = known_fingerprints(alias).values()
    return any(each.ring == DEFAULT and each.destroyed_at is None for each in rows)


def _wait_for_provider() -> None:
    """Return when the keyring is loaded. The process then keeps it during later outages."""
    while True:
        try:
            keyring()
        except EncryptionError as error:
            if not provider_outage(error):
                return  # A call that needs the keys raises it again.
            logger.warning(
                "Beat waits for the keys with which it encrypts calls: %s",
                error,
                extra={"event": "keys_reload_failed", "keyring": DEFAULT},
            )
            sleep(_AGAIN)
        else:
            return


def waits_for_database(task: str) -> bool:
    """If beat is the caller, pause before the next attempt to store the task's call, and return True."""
    if not _is_beat.get():
        return False
    logger.warning(
        "Beat waits for the database, because the call of %r must be stored.",
        task,
        extra={"event": "beat_waits", "task": task},
    )
    sleep(_AGAIN)
    return True


@contextmanager
def ending_beat_without_keys() -> Iterator[None]:
    """Make an ``EncryptionError`` in the block end beat, if beat is the caller."""
    try:
        if _is_beat.get() and is_worker() and has_keyring():
            _wait_for_provider()
        yield
    except EncryptionError as error:
        if not _is_beat.get() or (is_worker() and provider_outage(error)):
            raise
        raise BeatLacksKeys(
            "Beat stops, because it cannot encrypt the calls of durable tasks. Give it the same"
            f" OUTBOX_ENCRYPTION and keys as the workers. {error}"
        ) from None
