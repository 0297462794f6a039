"""The page that shows the progress of a bulk action on messages or dead letters."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.http import HttpRequest, HttpResponse

from django_outbox.admin import actions, bulk, delivery_actions, letter_queues
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.confirming import Flow


def progress_page(admin: MessagesAdmin, request: HttpRequest, key: UUID) -> HttpResponse:
    """Show, continue or cancel a bulk action on messages or dead letters."""
    flows: dict[type[Flow[Any]], tuple[str, ...]] = {
        actions.MessageFlow: ("requeue", "discard", "restore", "replay"),
        delivery_actions.DeliveryFlow: ("requeue", "discard", "restore"),
        letter_queues.LetterFlow: ("requeue", "discard"),
    }
    offered = [flow(admin, request, name) for flow, names in flows.items() for name in names]
    return bulk.progress_page(request, key, offered)
