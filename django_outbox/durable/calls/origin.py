"""Let a Celery task work for the outbox that its caller worked for, if there are several.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from typing import Any, Final

from django_outbox.conf import outbox_settings

#: The header of a task message that has the alias of that outbox's database. It is stored.
ORIGIN: Final = "outbox-database"


def note_origin(task: str, headers: dict[str, Any], *, is_stored: bool) -> None:
    """Add the caller's outbox to the headers of a call, even if the call bypasses the outbox."""
    if not outbox_settings().databases:
        return
    from django_outbox.databases import current_outbox, is_secondary, outbox_alias
    from django_outbox.databases.outboxes import listed_aliases

    alias = current_outbox()
    if alias is None and is_stored and is_secondary(outbox_alias()):  # A router has chosen it.
        alias = outbox_alias()
    if alias in listed_aliases() and not task.startswith("django_outbox."):
        headers[ORIGIN] = alias


def enter_origin(task: Any, **kwargs: Any) -> None:
    """Make ``current_outbox()`` return the outbox that the task's message names."""
    request = task.request
    if alias := request.get(ORIGIN) or (request.headers or {}).get(ORIGIN):
        from django_outbox.databases import Choice, chosen

        request.outbox_origin = chosen.set(Choice(alias, is_named=False, is_inherited=True))


def leave_origin(task: Any, **kwargs: Any) -> None:
    """Undo ``enter_origin()``, after Celery has sent the task's callbacks."""
    if token := vars(task.request).pop("outbox_origin", None):
        token.var.reset(token)
