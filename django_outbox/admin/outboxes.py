"""Show the admin's pages for each outbox in ``OUTBOX["DATABASES"]``.

The database is a part of the URL, as in ``outboxmessage/in/billing/7/change/``, and is not kept in the
session. Row ids repeat between databases, so a form must post to the database that it was shown for.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from django.apps import apps
from django.contrib.admin import AdminSite
from django.contrib.admin.utils import quote as quote_id
from django.db import InterfaceError, OperationalError, connections
from django.db.models import IntegerField
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import SimpleTemplateResponse, TemplateResponse
from django.urls import URLPattern, include, path, re_path, reverse
from django.utils.cache import add_never_cache_headers
from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings, settings_problems
from django_outbox.databases import not_serving, outbox_alias, serving, set_to
from django_outbox.databases.outboxes import has_tables_of, listed_aliases

if TYPE_CHECKING:
    from django.contrib.admin import ModelAdmin

_WEBHOOKS: Final = "django_outbox_webhooks"
#: Whether the running view works on a database that its URL or its form has named.
_is_named: ContextVar[bool] = ContextVar("django_outbox_admin_is_named", default=False)


def as_operator() -> AbstractContextManager[object]:
    """Return a block in which the routers choose the databases that they chose for the user's login.

    Use it for Django's admin log, which refers to the user. A page for a tenant's database runs with
    that tenant active, but the user is not stored there.
    """
    return not_serving() if _is_named.get() else nullcontext()


@contextmanager
def operating(alias: str) -> Iterator[None]:
    """Work on this listed outbox during the block, as its pages do."""
    with serving(alias), set_to(_is_named, True):
        yield


def patterns_for_outboxes(admin: ModelAdmin[Any], patterns: list[URLPattern]) -> list[Any]:
    """Return the URL patterns that serve these pages for a named database, if there are several."""
    if settings_problems() or not outbox_settings().databases:
        return []
    copies = [
        URLPattern(each.pattern, _in_outbox(admin, each.callback), each.default_args)
        for each in patterns
        if each.callback is not None  # An include() has none.
    ]
    key = getattr(admin.opts.pk, "target_field", admin.opts.pk)
    # Django builds the links of "Recent actions" from the ids in its log, such as "billing:7".
    logged = [
        re_path(
            rf"^{re.escape(quote_id(f'{alias}:'))}(?P<pk>[0-9]+)/change/$",
            admin.admin_site.admin_view(partial(_to_logged_row, alias)),
        )
        for alias in outbox_settings().databases
        if isinstance(key, IntegerField)
    ]
    return [path("in/<str:outbox>/", include(copies)), *logged]


def _to_logged_row(alias: str, request: HttpRequest, pk: str) -> HttpResponse:
    if listed_aliases():
        return HttpResponseRedirect(f"../../in/{quote(alias, safe='')}/{pk}/change/")
    if alias != outbox_alias():
        raise Http404(f"The active tenant's outbox is not in {alias!r}.")
    return HttpResponseRedirect(f"../../{pk}/change/")


def _in_outbox(admin: ModelAdmin[Any], view: Callable[..., Any]) -> Callable[..., Any]:
    site = admin.admin_site

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, outbox: str, **kwargs: Any) -> Any:
        if not site.has_permission(request):
            return view(request, *args, **kwargs)  # It redirects to the login.
        if outbox not in listed_aliases():
            raise Http404(f"OUTBOX['DATABASES'] has no {outbox!r}, or a tenant is active.")
        if not has_tables_of(admin.opts.app_label, outbox):
            raise Http404(f"The routers exclude {admin.opts.app_label} from {outbox!r}.")
        request.user.get_all_permissions()  # A router may look for them in the other database later.
        try:
            with operating(outbox):
                response: HttpResponse = view(request, *args, **kwargs)
                if isinstance(response, SimpleTemplateResponse):
                    response.render()
        except (OperationalError, InterfaceError) as error:
            if connections[outbox].connection is not None and connections[outbox].is_usable():
                raise
            return _unreachable(admin, request, outbox, error)
        if response.has_header("Location"):
            response["Location"] = in_outbox(site, response["Location"], outbox)
        elif not response.streaming and response["Content-Type"].startswith("text/html"):
            response.content = in_outbox(site, response.content.decode(response.charset), outbox)
        return response

    return wrapper


def _unreachable(
    admin: ModelAdmin[Any], request: HttpRequest, alias: str, error: Exception
) -> HttpResponse:
    request.current_app = admin.admin_site.name
    context = {
        **admin.admin_site.each_context(request),
        "title": _("The database %(alias)r is unreachable") % {"alias": alias},
        "opts": admin.opts,
        "media": admin.media,
        "unreachable": alias,
        "error": type(error).__name__,
    }
    template = "admin/django_outbox/unreachable.html"
    response = TemplateResponse(request, template, context, status=503)
    add_never_cache_headers(response)
    return response


def in_outbox(site: AdminSite, text: str, alias: str) -> str:
    """Return a URL, or a page, with each link to an outbox's page leading to this database."""
    root = re.escape(reverse("admin:index", current_app=site.name))
    has_webhooks = apps.is_installed("django_outbox.webhooks") and has_tables_of(_WEBHOOKS, alias)
    labels = f"django_outbox|{_WEBHOOKS}" if has_webhooks else "django_outbox"
    links = rf'(?:^|(?<==")){root}(?:{labels})/\w+/(?!in/)'
    return re.sub(links, lambda found: f"{found[0]}in/{quote(alias, safe='')}/", text)
