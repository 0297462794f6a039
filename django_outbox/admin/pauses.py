"""The admin for pauses. Its pages are in ``pause_pages``."""

from __future__ import annotations

from django.http import HttpRequest

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import Pause


class PauseAdmin(ReadOnlyAdmin[Pause]):
    """Lists the active pauses. Pausing and resuming need the permission ``operate_pause``."""

    extra_pages = (
        ("", "pause_pages.list_page", "changelist"),
        ("new/", "pause_pages.pause_page", "new"),
        ("<int:pk>/resume/", "pause_pages.resume_page", "resume"),
    )
    has_default_pages = False

    def has_view_permission(self, request: HttpRequest, obj: Pause | None = None) -> bool:
        """Return whether the user has the permission ``view_pause`` or ``operate_pause``."""
        return self.may(request, "view") or self.may(request, "operate")
