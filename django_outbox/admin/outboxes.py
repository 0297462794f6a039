"""Show the admin's pages for each outbox in ``OUTBOX["DATABASES"]``.

The database is a part of the URL, as in ``outboxmessage/in/billing/7/change/``, and is not kept in the
session. Row ids repeat between databases, so a form must post to the database that it was shown for.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from typing import Any
from urllib.parse import quote

from django.contrib.admin import AdminSite
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import SimpleTemplateResponse
from django.urls import URLPattern, include, path, reverse

from django_outbox.conf import outbox_settings, settings_problems
from django_outbox.databases import serving
from django_outbox.databases.outboxes import listed_aliases


def patterns_for_outboxes(site: AdminSite, patterns: list[URLPattern]) -> list[Any]:
    """Return the URL patterns that serve these pages for a named database, if there are several."""
    if settings_problems() or not outbox_settings().databases:
        return []
    copies = [
        URLPattern(each.pattern, _in_outbox(site, each.callback), each.default_args)
        for each in patterns
        if each.callback is not None  # An include() has none.
    ]
    return [path("in/<str:outbox>/", include(copies))]


def _in_outbox(site: AdminSite, view: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, outbox: str, **kwargs: Any) -> Any:
        if not site.has_permission(request):
            return view(request, *args, **kwargs)  # It redirects to the login.
        if outbox not in listed_aliases():
            raise Http404(f"OUTBOX['DATABASES'] has no {outbox!r}, or a tenant is active.")
        request.user.get_all_permissions()  # A router may look for them in the other database later.
        with serving(outbox):
            response: HttpResponse = view(request, *args, **kwargs)
            if isinstance(response, SimpleTemplateResponse):
                response.render()
        if response.has_header("Location"):
            response["Location"] = in_outbox(site, response["Location"], outbox)
        elif not response.streaming and response["Content-Type"].startswith("text/html"):
            response.content = in_outbox(site, response.content.decode(response.charset), outbox)
        return response

    return wrapper


def in_outbox(site: AdminSite, text: str, alias: str) -> str:
    """Return a URL, or a page, with each link to an outbox's page leading to this database."""
    root = re.escape(reverse("admin:index", current_app=site.name))
    links = rf'(?:^|(?<==")){root}django_outbox(?:_webhooks)?/\w+/(?!in/)'
    return re.sub(links, lambda found: f"{found[0]}in/{quote(alias, safe='')}/", text)
