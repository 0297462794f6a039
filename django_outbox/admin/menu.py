"""The outbox's entries in the admin's index and sidebar.

Django lists one entry for each model, in alphabetical order. The dashboard and the dead letters are
not models, and most tables are rarely needed. So this module wraps ``get_app_list()``. Proxy models
would need a migration, create meaningless permissions, and be sorted by their translated names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import OutboxMessage, Pause

type _Entry = dict[str, Any]
_APP: Final = OutboxMessage._meta.app_label

#: The pages of the message admin that get an entry: the URL's name, ``object_name`` and the title.
_PAGES: Final = (
    ("dashboard", "Dashboard", _("Dashboard")),
    ("consumers", "Consumers", _("Consumers and tasks")),
    ("changelist", "OutboxMessage", _("Messages")),
    ("dead_letters", "DeadLetters", _("Dead letters")),
)


class _AppList:
    """Wraps a site's ``get_app_list()``, and replaces the outbox's entries in its result.

    The site's own method is called first, so that custom sites and themes keep working.
    """

    def __init__(self, site: AdminSite, original: Callable[..., list[_Entry]]) -> None:
        self.site, self.original = site, original

    def __call__(self, request: HttpRequest, *args: Any, **kwargs: Any) -> list[_Entry]:
        apps = self.original(request, *args, **kwargs)
        is_app_page = any(args) or bool(kwargs.get("app_label"))
        for app in apps:
            if app.get("app_label") == _APP:
                app["models"] = self._arranged(request, app["models"], keeps_all=is_app_page)
        return apps

    def _arranged(
        self, request: HttpRequest, entries: list[_Entry], *, keeps_all: bool
    ) -> list[_Entry]:
        messages = next((each for each in entries if each.get("model") is OutboxMessage), None)
        if messages is None or not messages.get("admin_url"):
            return entries  # This user cannot open the dashboard, which links to the other pages.
        pages = [
            messages | {"name": str(title), "object_name": name, "admin_url": self._url(view)}
            for view, name, title in _PAGES
        ]
        # Django highlights each entry whose URL is a part of the current one.
        current = [each for each in pages if each["admin_url"] in request.path]
        for each in sorted(current, key=lambda each: len(each["admin_url"]))[:-1]:
            each["admin_url"] += "?"
        others = [each for each in entries if each is not messages]
        main = [each for each in others if not _is_secondary(self.site, each)]
        return [*pages, *main, *(each for each in others if keeps_all and each not in main)]

    def _url(self, view: str) -> str:
        return reverse(f"admin:{_APP}_outboxmessage_{view}", current_app=self.site.name)


def _is_secondary(site: AdminSite, entry: _Entry) -> bool:
    model = entry.get("model")
    if model in (None, OutboxMessage, Pause) or not site.is_registered(model):
        return False
    return isinstance(site.get_model_admin(model), ReadOnlyAdmin)


def install(site: AdminSite) -> None:
    """Make this site list the outbox's main pages instead of its tables, with the dashboard first."""
    if not isinstance(site.get_app_list, _AppList):
        site.get_app_list = _AppList(site, site.get_app_list)  # type: ignore[method-assign]


def other_pages(site: AdminSite, request: HttpRequest) -> list[_Entry]:
    """Return the entries that this user may view, but that the index leaves out."""
    listed = site.get_app_list
    apps = listed.original(request) if isinstance(listed, _AppList) else listed(request)
    return [
        entry
        for app in apps
        if app.get("app_label") == _APP
        for entry in app["models"]
        if entry.get("admin_url") and _is_secondary(site, entry)
    ]
