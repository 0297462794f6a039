"""The base of all admin classes: nobody adds, changes or deletes rows, and no list is counted in full."""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from django.contrib import admin
from django.contrib.admin.helpers import ActionForm
from django.contrib.admin.views.main import ORDER_VAR, ChangeList
from django.core.exceptions import PermissionDenied
from django.db import router
from django.db.models import Model, QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import path, reverse
from django.utils.cache import add_never_cache_headers
from django.views.decorators.debug import sensitive_post_parameters

from django_outbox.admin.lists import CappedPaginator
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import outside_transactions
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

Row = TypeVar("Row", bound=Model)

if TYPE_CHECKING:
    from django.urls import URLPattern

    class _ModelAdmin(admin.ModelAdmin[Row], Generic[Row]): ...
else:

    class _ModelAdmin(admin.ModelAdmin, Generic[Row]): ...


class IndexedList(ChangeList):
    """A list in its own order: any other, as ``?o=2`` asks for it, would sort the table."""

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        """The admin class's ordering, whatever the query string asks for."""
        self.params.pop(ORDER_VAR, None)
        return super().get_ordering(request, queryset)


class ThemedActionForm(ActionForm):
    """Django's action form, with the attribute that Unfold needs to show its submit button."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["action"].widget.attrs |= {"x-model": "action", "class": "outbox-action"}


class ReadOnlyAdmin(_ModelAdmin[Row], Generic[Row]):
    """A read-only admin. It requires Django's ``view`` permission and no other."""

    sortable_by = ()  # no other order has an index
    action_form = ThemedActionForm
    paginator = CappedPaginator
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER  # facets count the table
    actions: tuple[str, ...] = ()

    class Media:
        css = {"all": ["django_outbox/admin.css"]}

    def get_queryset(self, request: HttpRequest) -> QuerySet[Row]:
        """From the database that the rows are written to: a replica would show what was a while ago."""
        return super().get_queryset(request).using(router.db_for_write(self.model))

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """The change list that cannot be sorted by other columns."""
        return IndexedList

    def extra_path(self, route: str, view: Callable[..., HttpResponse], name: str) -> URLPattern:
        """A page beside Django's own, for those who may see the rows."""

        # What people type there, a person's value or a reason, gets into no error report.
        @sensitive_post_parameters()
        def wrapper(request: HttpRequest, **kwargs: Any) -> HttpResponse:
            if not self.has_view_permission(request):
                raise PermissionDenied
            return view(self, request, **kwargs)

        # Chunks and audit entries commit one by one, also with ATOMIC_REQUESTS.
        guarded = outside_transactions(update_wrapper(wrapper, view))
        guarded = self.admin_site.admin_view(guarded)
        return path(route, guarded, name=f"django_outbox_{self.opts.model_name}_{name}")

    def respond(
        self,
        request: HttpRequest,
        template: str,
        context: dict[str, Any],
        *,
        is_personal: bool = False,
    ) -> TemplateResponse:
        """Render an admin page; with ``is_personal`` its headers forbid caching."""
        request.current_app = self.admin_site.name
        shared = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "media": self.media,
        }
        template = f"admin/django_outbox/{self.opts.model_name}/{template}"
        response = TemplateResponse(request, template, shared | context)
        if is_personal:
            add_never_cache_headers(response)
            response["Cache-Control"] = "no-store, private"
        return response

    def list_address(self, query: str = "") -> str:
        """The URL of the list, with this query string."""
        name = f"admin:django_outbox_{self.opts.model_name}_changelist"
        return f"{reverse(name, current_app=self.admin_site.name)}{query}"

    def page_address(self, pk: int) -> str:
        """The URL of one row's page."""
        name = f"admin:django_outbox_{self.opts.model_name}_change"
        return reverse(name, args=[pk], current_app=self.admin_site.name)

    def may(self, request: HttpRequest, what: str) -> bool:
        """Whether the user has the permission ``<what>_<model>``."""
        return request.user.has_perm(f"django_outbox.{what}_{self.opts.model_name}")

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Rows come from code, in a transaction of its own."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """A row is what happened: nobody edits it."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Pruning deletes what is settled and old enough, and nothing else."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Only the ``view`` permission counts; Django would accept ``change`` too."""
        return self.may(request, "view")

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest | None = None) -> bool:
        """Only by the filters that are offered: any other look-up would read the whole table."""
        return lookup in self.lookups

    #: The query parameters of ``list_filter``.
    lookups: frozenset[str] = frozenset()


class MessagesAdmin(ReadOnlyAdmin[OutboxMessage]):
    """The part of the messages' admin that its further pages use: actions, dashboard, dead letters."""

    def get_queryset(self, request: HttpRequest) -> OutboxMessageQuerySet:
        """From the database that is written to, without payload and headers."""
        found = cast("OutboxMessageQuerySet", super().get_queryset(request))
        return found.using(outbox_alias()).defer("payload", "headers")
