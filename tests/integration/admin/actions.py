"""Start and confirm an action in the admin's list of messages."""

from __future__ import annotations

from typing import Any

from tests.integration.admin.conftest import LIST

REASON = "the queue is bound now"


def fields_of(page: Any) -> dict[str, Any]:
    """The hidden inputs of the confirmation."""
    fields: dict[str, list[str]] = {}
    for name, value in page.context["chosen"].fields():
        fields.setdefault(name, []).append(value)
    return fields


def confirm(client: Any, act: str, page: Any, reason: str = REASON, **more: Any) -> Any:
    form = {**fields_of(page), "confirmed": "1", "reason": reason, **more}
    return client.post(f"{LIST}act/{act}/", form, follow=True)


def everything(client: Any, act: str, query: str) -> Any:
    return client.post(f"{LIST}act/{act}/", {"filters": query})
