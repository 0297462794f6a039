"""The page that shows the progress of a bulk action on messages or dead letters."""

from __future__ import annotations

from uuid import UUID

from django.http import HttpRequest, HttpResponse

from django_outbox.admin import actions, bulk, dead_letters, delivery_actions
from django_outbox.admin.actions import ACTIONS
from django_outbox.admin.base import MessagesAdmin


def progress_page(admin: MessagesAdmin, request: HttpRequest, key: UUID) -> HttpResponse:
    """Show, continue or cancel a bulk action on messages or dead letters."""
    offered = [
        *(actions.BulkOnMessages(admin, request, each) for each in ACTIONS.values()),
        *(dead_letters.BulkOnLetters(admin, request, name) for name in dead_letters.ACTIONS),
        *(
            delivery_actions.BulkOnDeliveries(admin, request, each)
            for each in delivery_actions.ACTIONS.values()
        ),
    ]
    return bulk.progress_page(request, key, offered)
