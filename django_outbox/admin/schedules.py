"""The admin for schedules. Its pages are in ``schedule_pages``."""

from __future__ import annotations

from django.http import HttpRequest

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import Schedule


class ScheduleAdmin(ReadOnlyAdmin[Schedule]):
    """Lists the schedules. Running, pausing and resuming need the permission ``operate_schedule``."""

    extra_pages = (
        ("", "schedule_pages.list_page", "changelist"),
        ("<str:name>/<str:action>/", "schedule_pages.action_page", "act"),
    )
    has_default_pages = False

    def has_view_permission(self, request: HttpRequest, obj: Schedule | None = None) -> bool:
        """Return whether the user has the permission ``view_schedule`` or ``operate_schedule``."""
        return self.may(request, "view") or self.may(request, "operate")
