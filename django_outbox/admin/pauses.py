"""The admins for pauses and schedules. Their pages are in ``pause_pages`` and schedules/pages.py."""

from __future__ import annotations

from django.db.models import Model
from django.http import HttpRequest
from django.urls import URLPattern

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.foundation.startup.lazy import on_use
from django_outbox.models import Pause, Schedule


class _OperatedAdmin[Row: Model](ReadOnlyAdmin[Row]):
    has_default_pages = False  # The list shows all fields, so there is no detail page.

    def has_view_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Return whether the user has the model's permission to view or to operate."""
        return self.may(request, "view") or self.may(request, "operate")


class PauseAdmin(_OperatedAdmin[Pause]):
    """Lists the active pauses. Pausing and resuming need the permission ``operate_pause``."""

    extra_pages = (
        ("", "pause_pages.list_page", "changelist"),
        ("new/", "pause_pages.pause_page", "new"),
        ("<int:pk>/resume/", "pause_pages.resume_page", "resume"),
    )


class ScheduleAdmin(_OperatedAdmin[Schedule]):
    """Lists the schedules. Running, pausing and resuming need the permission ``operate_schedule``."""

    def get_urls(self) -> list[URLPattern]:
        """Return the URLs of the pages, whose views are imported on first use."""
        return [
            self.extra_path("", on_use("schedules.pages.list_page"), "changelist"),
            self.extra_path(
                "<str:name>/<str:action>/", on_use("schedules.pages.action_page"), "act"
            ),
        ]
