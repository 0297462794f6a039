"""The admin for schedules. Its pages are in ``schedule_pages``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.http import HttpRequest

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import Schedule
from django_outbox.startup.lazy import on_use

if TYPE_CHECKING:
    from django.urls import URLPattern


class ScheduleAdmin(ReadOnlyAdmin[Schedule]):
    """Lists the schedules. Running, pausing and resuming need the permission ``operate_schedule``."""

    def get_urls(self) -> list[URLPattern]:
        """Return the URL patterns of the list and of the confirmation page."""
        action_page = on_use("admin.schedule_pages.action_page")
        return [
            self.extra_path("", on_use("admin.schedule_pages.list_page"), "changelist"),
            self.extra_path("<str:name>/<str:action>/", action_page, "act"),
        ]

    def has_view_permission(self, request: HttpRequest, obj: Schedule | None = None) -> bool:
        """Return whether the user has the permission ``view_schedule`` or ``operate_schedule``."""
        return self.may(request, "view") or self.may(request, "operate")
