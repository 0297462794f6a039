"""Base classes for the outbox's admin pages, which are read-only and never count a whole table."""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, cast

from django.contrib import admin, messages
from django.contrib.admin.helpers import ActionForm
from django.contrib.admin.templatetags.admin_urls import add_preserved_filters
from django.contrib.admin.utils import unquote
from django.contrib.admin.views.main import ORDER_VAR, PAGE_VAR, ChangeList
from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.db.models import Model, QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path, reverse
from django.utils.cache import add_never_cache_headers
from django.views.decorators.debug import sensitive_post_parameters

from django_outbox.admin.display import compact_column, preserving_direction, with_times
from django_outbox.admin.outboxes import as_operator, patterns_for_outboxes
from django_outbox.admin.paginator import CappedPaginator
from django_outbox.admin.rows import id_link, short_ids
from django_outbox.conf import outbox_settings
from django_outbox.databases import alias_for, outbox_alias
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.foundation.orm.transactions import outside_transactions
from django_outbox.foundation.startup.lazy import on_use
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

if TYPE_CHECKING:
    from django.urls import URLPattern

    class _ModelAdmin[Row: Model](admin.ModelAdmin[Row]): ...
else:

    class _ModelAdmin[Row: Model](admin.ModelAdmin): ...


class IndexedList(ChangeList):
    """A change list with a fixed ordering, because an unindexed one would sort the whole table."""

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        """Return the admin class's ordering, and ignore any ordering in the query string."""
        self.params.pop(ORDER_VAR, None)
        return super().get_ordering(request, queryset)


class ThemedActionForm(ActionForm):
    """Django's action form, with the attribute that the admin theme Unfold needs to show its submit
    button.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["action"].widget.attrs |= {"x-model": "action", "class": "outbox-action"}


class OutboxAdmin[Row: Model](_ModelAdmin[Row]):
    """An admin whose pages cannot be reordered by stored text, and that use one format for times."""

    action_form = ThemedActionForm
    show_facets = admin.ShowFacets.NEVER  # facets count the table

    class Media:
        css = {"all": ["django_outbox/admin.css", "django_outbox/lists.css"]}

    @property
    def urls(self) -> list[URLPattern]:
        """Return the patterns of ``get_urls()``, with each view wrapped in ``preserving_direction()``."""
        patterns = self.get_urls()
        for each in patterns:
            if each.callback is not None:  # An include() has none.
                each.callback = preserving_direction(each.callback)
        return [*patterns_for_outboxes(self, patterns), *patterns]

    def get_list_display(self, request: HttpRequest) -> Any:
        """Return the list's columns."""
        return with_times(self.model, super().get_list_display(request))

    def log_addition(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        """Log the addition in the user's database, under an id that names the row's database."""
        from django_outbox.admin.audit import as_logged

        [logged] = as_logged([obj])
        with as_operator():
            return super().log_addition(request, logged, message)

    def log_change(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        """Log the change in the same way as ``log_addition()``."""
        from django_outbox.admin.audit import as_logged

        [logged] = as_logged([obj])
        with as_operator():
            return super().log_change(request, logged, message)

    def log_deletions(self, request: HttpRequest, queryset: Any) -> Any:
        """Log the deletions in the same way as ``log_addition()``."""
        from django_outbox.admin.audit import as_logged

        logged: Any = as_logged(queryset)  # Django accepts a list too.
        with as_operator():
            return super().log_deletions(request, logged)

    def history_view(
        self, request: HttpRequest, object_id: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show a row's history, without the entries of rows with the same id in other outboxes."""
        row = self.get_object(request, unquote(object_id)) if outbox_settings().databases else None
        if row is not None:
            from django_outbox.admin.audit import entries_of

            paginator = Paginator(entries_of(row)[::-1], 100)
            page = paginator.get_page(request.GET.get(PAGE_VAR, 1))
            extra_context = {
                "action_list": page,
                "page_range": paginator.get_elided_page_range(page.number),
                "pagination_required": page.has_other_pages(),
                **(extra_context or {}),
            }
        return super().history_view(request, object_id, extra_context)


class ReadOnlyAdmin[Row: Model](OutboxAdmin[Row]):
    """A read-only admin. Viewing its pages requires the model's ``view`` permission."""

    sortable_by = ()  # no other order has an index
    paginator = CappedPaginator
    show_full_result_count = False
    actions: tuple[str, ...] = ()
    #: Whether ``get_queryset()`` leaves out the rows of other tenants.
    filters_by_tenant = False
    #: The admin's own pages: the route, the view's path below this package, and the URL's name.
    extra_pages: tuple[tuple[str, str, str], ...] = ()
    #: Whether the admin also has Django's list and detail pages.
    has_default_pages = True

    def get_fieldsets(self, request: HttpRequest, obj: Row | None = None) -> Any:
        """Return the groups of fields on a row's page."""
        return [
            (name, {**group, "fields": with_times(self.model, group["fields"])})
            for name, group in super().get_fieldsets(request, obj)
        ]

    def get_queryset(self, request: HttpRequest) -> QuerySet[Row]:
        """Return the rows from the primary database, because a replica could be out of date."""
        return super().get_queryset(request).using(alias_for(self.model))

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the change list class that cannot be sorted by other columns."""
        return IndexedList

    def get_urls(self) -> list[URLPattern]:
        """Return the URLs of ``extra_pages``, whose views are imported on first use, and then Django's."""
        own = [
            self.extra_path(route, on_use(f"admin.{view}"), name)
            for route, view, name in self.extra_pages
        ]
        return own + super().get_urls() if self.has_default_pages else own

    def extra_path(self, route: str, view: Callable[..., HttpResponse], name: str) -> URLPattern:
        """Return the URL pattern for an additional admin page that requires the view permission.

        ``view`` is called with this admin, the request and the URL's arguments. The URL's name is
        ``django_outbox_<model>_<name>``. ``ATOMIC_REQUESTS`` does not apply to the page.
        """

        # Keep POST data, such as a searched personal value or a reason, out of error reports.
        @sensitive_post_parameters()
        def wrapper(request: HttpRequest, **kwargs: Any) -> HttpResponse:
            if self.is_closed_to_tenant() or not self.has_view_permission(request):
                raise PermissionDenied
            return view(self, request, **kwargs)

        # Chunks and audit entries must commit separately, even if ATOMIC_REQUESTS is enabled.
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
        """Render ``admin/django_outbox/<model>/<template>`` with the admin's usual context and
        ``context``.

        If ``is_personal`` is true, add headers that forbid caching.
        """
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

    def redirect_with_message(
        self, request: HttpRequest, text: str, to: str = "", level: int = messages.WARNING
    ) -> HttpResponse:
        """Redirect to the URL ``to``, or else to the list, and show ``text`` there."""
        self.message_user(request, text, level)
        return HttpResponseRedirect(to or self.list_address())

    def list_address(self, query: str = "") -> str:
        """Return the URL of the change list, followed by ``query``, which must include its ``?``."""
        name = f"admin:django_outbox_{self.opts.model_name}_changelist"
        return f"{reverse(name, current_app=self.admin_site.name)}{query}"

    def page_address(self, pk: int) -> str:
        """Return the URL of the detail page of one row."""
        name = f"admin:django_outbox_{self.opts.model_name}_change"
        return reverse(name, args=[pk], current_app=self.admin_site.name)

    def may(self, request: HttpRequest, what: str) -> bool:
        """Return whether the user has the permission ``<what>_<model>``, and may use it in the
        active tenant.
        """
        permission = f"{self.opts.app_label}.{what}_{self.opts.model_name}"
        return not self.is_closed_to_tenant() and request.user.has_perm(permission)

    def require_permission(self, request: HttpRequest, what: str) -> None:
        """Raise ``PermissionDenied`` unless ``may()`` allows the action."""
        if not self.may(request, what):
            raise PermissionDenied

    def is_closed_to_tenant(self) -> bool:
        """Return whether the pages are refused, because they would show other tenants' rows.

        This is not a permission, because a tenant's own superuser has every permission.
        """
        return not self.filters_by_tenant and confined_tenant(self.model) is not None

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return False, because rows are created only by application code."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Return False, because rows are a record of what happened and must not be edited."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Return False, because the admin must not delete rows. Use ``outbox_prune`` for that."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: Row | None = None) -> bool:
        """Return whether the user has the ``view`` permission. Unlike in Django, ``change`` is not
        enough.
        """
        return self.may(request, "view")

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest | None = None) -> bool:
        """Allow only the lookups of the list's filters, because others would scan the table."""
        return lookup in self.lookups

    #: The query parameters of ``list_filter``.
    lookups: frozenset[str] = frozenset()


class CompactAdmin[Row: Model](ReadOnlyAdmin[Row]):
    """An admin for rows that have a ``message_id``. Its list looks like the list of messages."""

    list_display_links: Any = None  # The short id is the link.

    def get_list_display(self, request: HttpRequest) -> Any:
        """Return the list's columns."""
        links = self.list_display_links or ()
        return [it if it in links else compact_column(self.model, it) for it in self.list_display]

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        """Return the list, and give each row of its page an ``id_link``."""
        page = super().get_changelist_instance(request)
        short = short_ids(each.message_id for each in page.result_list)
        filters: Any = {"preserved_filters": page.preserved_filters, "opts": page.opts}
        for each in page.result_list:
            url = add_preserved_filters(filters, page.url_for_result(each))
            each.id_link = id_link(each.message_id, short[each.message_id], url)
        return page


class MessagesAdmin(CompactAdmin[OutboxMessage]):
    """The base class of the message admin, used by the action, dashboard and dead-letter views."""

    def get_queryset(self, request: HttpRequest) -> OutboxMessageQuerySet:
        """Return the messages from the primary database, without loading payloads or headers."""
        found = cast("OutboxMessageQuerySet", super().get_queryset(request))
        return found.using(outbox_alias()).defer("payload", "headers")
