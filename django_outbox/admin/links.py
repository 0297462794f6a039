"""Build the links between the admin's pages, and leave out those that the user cannot follow."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from django.apps import apps
from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse

from django_outbox.admin.lists import query_string
from django_outbox.operations.diagnoses import Button


class Links:
    """Builds URLs on one admin site, for the user of one request."""

    def __init__(self, site: AdminSite, request: HttpRequest) -> None:
        self.site, self.request = site, request

    def page(self, view: str, *args: object, **query: Any) -> str:
        """Return the URL of a page of the message admin. Empty query parameters are left out."""
        name = f"admin:django_outbox_outboxmessage_{view}"
        path = reverse(name, args=args, current_app=self.site.name)
        given = {key: value for key, value in query.items() if value}
        return f"{path}?{urlencode(given)}" if given else path

    def consumer(self, kind: str, name: str, state: str = "", **query: Any) -> str:
        """Return the URL of the page of a consumer, task, queue or publisher."""
        return self.page("consumer", kind, name=name, state=state, **query)

    def message(self, message_id: UUID) -> str:
        """Return a URL that leads to the page of the message with this message id."""
        return self.page("by_id", message_id)

    def model(self, label: str) -> str:
        """Return the URL of a model's list, or an empty string as for ``button()``."""
        return self.button(Button("", label))

    def button(self, button: Button | None) -> str:
        """Return the URL to which a problem's button leads.

        Return an empty string if there is no button, if the user may not view its page, or if the
        admin site lacks that page.
        """
        if button is None:
            return ""
        try:
            model = apps.get_model(button.model)
            name = f"admin:{button.model.replace('.', '_')}_{button.view}"
            path = reverse(name, args=button.args, current_app=self.site.name)
        except LookupError, NoReverseMatch:
            return ""
        is_there = self.site.is_registered(model)
        if not is_there or not self.site.get_model_admin(model).has_view_permission(self.request):
            return ""
        if button.selection is not None:
            return path + query_string(button.selection)
        return f"{path}?{urlencode(button.query)}" if button.query else path
