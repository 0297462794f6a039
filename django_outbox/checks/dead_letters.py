"""The system check for ``OUTBOX["CONSUMERS"]["DEAD_LETTERS_IN"]``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.core import checks

from django_outbox.conf import outbox_settings
from django_outbox.publishers.registry import (
    is_own_transport,
    publisher_class,
    publisher_for,
)


def check_own_transports(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn about each user's transport that ignores ``DEAD_LETTERS_IN = "table"``."""
    settings = outbox_settings()
    if settings.consumers.dead_letters_in != "table":
        return
    for alias, config in settings.publishers.items():
        if is_own_transport(alias) and not _keeps_dead_letters(alias, config.backend):
            yield checks.Warning(
                "OUTBOX['CONSUMERS']['DEAD_LETTERS_IN'] is 'table', but the transport of the publisher"
                f" {alias!r} does not support it. Its dead letters stay wherever its source puts them,"
                " and neither the admin nor outbox_dead_letters shows them.",
                hint=f"Give {config.backend} the attribute queue_names and the method requeue(), and"
                " call store_dead_letter() in its source's dead_letter(). See 'Support operators and"
                " slow handlers' in docs/howto/add-a-transport.md.",
                id="django_outbox.W190",
            )


def _keeps_dead_letters(alias: str, backend: str) -> bool:
    from django_outbox.transports import Requeueable

    if not hasattr(publisher_class(backend), "requeue"):
        return False
    try:
        return isinstance(publisher_for(alias), Requeueable)
    except Exception:  # The check of the publishers reports this.
        return True
