"""The admin for pauses. Its pages are in ``pause_pages``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.http import HttpRequest

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import Pause
from django_outbox.startup.lazy import on_use

if TYPE_CHECKING:
    from django.urls import URLPattern


class PauseAdmin(ReadOnlyAdmin[Pause]):
    """Lists the active pauses. Pausing and resuming need the permission ``operate_pause``."""

    def get_urls(self) -> list[URLPattern]:
        """Return the URL patterns for listing pauses, creating one and resuming one.

        A pause has no detail page, because the list shows all of its fields.
        """
        return [
            self.extra_path("", on_use("admin.pause_pages.list_page"), "changelist"),
            self.extra_path("new/", on_use("admin.pause_pages.pause_page"), "new"),
            self.extra_path("<int:pk>/resume/", on_use("admin.pause_pages.resume_page"), "resume"),
        ]

    def has_view_permission(self, request: HttpRequest, obj: Pause | None = None) -> bool:
        """Return whether the user has the permission ``view_pause`` or ``operate_pause``."""
        return self.may(request, "view") or self.may(request, "operate")
