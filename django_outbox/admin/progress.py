"""The page that shows the progress of a bulk action on messages or dead letters."""

from __future__ import annotations

from uuid import UUID

from django.http import HttpRequest, HttpResponse

from django_outbox.admin import actions, bulk, delivery_actions, letter_queues
from django_outbox.admin.base import MessagesAdmin


def progress_page(admin: MessagesAdmin, request: HttpRequest, key: UUID) -> HttpResponse:
    """Show, continue or cancel a bulk action on messages or dead letters."""
    kinds = (
        (actions.BulkOnMessages, {each.name for each in actions.ACTIONS.values()}),
        (letter_queues.BulkOnLetters, letter_queues.ACTIONS),
        (delivery_actions.BulkOnDeliveries, delivery_actions.ACTIONS),
    )
    offered = [kind(admin, request, name) for kind, names in kinds for name in names]
    return bulk.progress_page(request, key, offered)
