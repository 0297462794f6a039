"""The admin pages for endpoints and for the attempt log.

While a tenant is active, they show only the endpoints of that tenant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied, ValidationError
from django.core.paginator import Paginator
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path, reverse
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from django_outbox.admin.base import CompactAdmin, OutboxAdmin
from django_outbox.admin.bulk import progress_page
from django_outbox.admin.display import with_times
from django_outbox.databases import outbox_alias
from django_outbox.foundation.orm.tenancy import configured, confined_tenant
from django_outbox.foundation.orm.transactions import outside_transactions
from django_outbox.models import AuditEntry, Delivery
from django_outbox.operations.audit import Actor, audited
from django_outbox.tenants import current_tenant
from django_outbox.webhooks.outgoing import endpoints as api
from django_outbox.webhooks.outgoing.bulk_replay import BulkReplay
from django_outbox.webhooks.outgoing.declarations import owner_models
from django_outbox.webhooks.outgoing.forms import EndpointForm, ReplayForm, RotationForm
from django_outbox.webhooks.outgoing.history import EventStatus, events_of
from django_outbox.webhooks.outgoing.models import Attempt, Endpoint, EndpointState
from django_outbox.webhooks.outgoing.policy import ErrorClass

if TYPE_CHECKING:
    from django.urls import URLPattern

_APP: Final = "django_outbox_webhooks"
#: The number at which an endpoint's page stops counting its waiting and missed events.
_COUNTED: Final = 10_000
#: The maximum number of attempts that can be selected for the admin action that resends events.
_MOST_RESENT: Final = 500


def _may(request: HttpRequest, what: str) -> bool:
    return request.user.has_perm(f"{_APP}.{what}_endpoint")


def _only_tenant() -> str | None:
    """Return the tenant to whose endpoints the pages are limited, or None if they show all."""
    return confined_tenant(None if configured() else Endpoint)


def _visible_endpoints() -> QuerySet[Endpoint]:
    endpoints = Endpoint.objects.using(outbox_alias()).defer(*Endpoint.ENCRYPTED)
    tenant = _only_tenant()
    # A retired endpoint may be that of an earlier tenant with the same name.
    return endpoints if tenant is None else endpoints.filter(tenant=tenant, retired_at=None)


def _counted(deliveries: QuerySet[Delivery], endpoint: Endpoint) -> str:
    count = deliveries.filter(destination_id=endpoint.pk).order_by()[:_COUNTED].count()
    return f"{count:,}{'+' * (count == _COUNTED)}"


def _test(endpoint: Endpoint, form: Any) -> str:
    return gettext("The test event %(id)s is queued. Its result appears under Attempts.") % {
        "id": api.send_test_event(endpoint)
    }


def _retry(endpoint: Endpoint, form: Any) -> str:
    count = api.retry_now(endpoint)
    return ngettext("%(count)d event is queued.", "%(count)d events are queued.", count) % {
        "count": count
    }


def _audited(
    request: HttpRequest, name: str, ids: Iterable[int]
) -> AbstractContextManager[AuditEntry]:
    """Return a context manager that records an action on endpoints in the audit log.

    The entry names only the endpoints' ids, because an owner may be a person.
    """
    which = ", ".join(f"endpoint {pk}" for pk in sorted(ids))
    return audited(f"webhooks.{name}", which, by=Actor.of_request(request))


def _state_change(change: Callable[[Endpoint], bool]) -> Callable[[Endpoint, Any], str]:
    def apply(endpoint: Endpoint, form: Any) -> str:
        change(endpoint)
        state = EndpointState(endpoint.state).label
        return gettext("Endpoint %(id)s is %(state)s.") % {"id": endpoint.pk, "state": state}

    return apply


@dataclass(frozen=True)
class _Operation:
    """An action on a webhook endpoint, such as pausing it, with its button and its confirmation
    page.
    """

    label: Any
    explanation: Any
    apply: Callable[[Endpoint, Any], str]
    """The function that carries out the action, given the endpoint and the confirmation form.

    It returns a message for the user or, if the permission is ``reveal``, the endpoint's secret.
    """
    states: tuple[str, ...] = tuple(EndpointState)
    permission: str = "operate"
    form: type[forms.Form] = forms.Form


_ACTIVE, _PAUSED, _DISABLED = EndpointState
_OPERATIONS: Final = {
    "test": _Operation(
        _("Send a test event"),
        _("Only this endpoint receives the event, which has the type webhook-endpoint.test."),
        _test,
        (_ACTIVE,),
    ),
    "retry": _Operation(
        _("Retry now"),
        _("The events that wait for a retry are sent at once. Each retry counts as an attempt."),
        _retry,
        (_ACTIVE,),
    ),
    "pause": _Operation(
        _("Pause"),
        _("Events wait while the endpoint is paused, and are sent when you resume it."),
        _state_change(api.pause_endpoint),
        (_ACTIVE,),
    ),
    "resume": _Operation(
        _("Resume"),
        _(
            "Waiting events are sent. Events that a disabled endpoint missed are sent only if you replay them."
        ),
        _state_change(api.resume_endpoint),
        (_PAUSED, _DISABLED),
    ),
    "disable": _Operation(
        _("Disable"),
        _("Waiting and new events are recorded as missed. You can replay them for a limited time."),
        _state_change(api.disable_endpoint),
        (_ACTIVE, _PAUSED),
    ),
    "replay": _Operation(
        _("Replay"),
        _(
            "The events that this endpoint missed are sent under their original ids. Leave a time empty for no limit."
        ),
        lambda endpoint, form: "",  # BulkReplay does the work.
        (_ACTIVE, _PAUSED),
        form=ReplayForm,
    ),
    "secret": _Operation(
        _("Show the secret"),
        _(
            "Whoever knows the secret can forge requests to this endpoint. The history records that you saw it."
        ),
        lambda endpoint, form: str(endpoint.secret),
        permission="reveal",
    ),
    "rotate": _Operation(
        _("Rotate the secret"),
        _("During the overlap, requests are signed with both the current and the new secret."),
        lambda endpoint, form: api.rotate_secret(endpoint, **form.arguments()),
        permission="reveal",
        form=RotationForm,
    ),
}


class EndpointAdmin(OutboxAdmin[Endpoint]):
    """The admin for endpoints.

    A user needs the permission ``reveal_endpoint`` to see or rotate an endpoint's secret, and
    ``operate_endpoint`` for the other buttons, such as pausing. Choosing which personal fields of
    events are sent to an endpoint needs ``grant_endpoint``. A user who may only view an endpoint
    sees its host, but not its URL.
    """

    form = EndpointForm
    list_display = ("__str__", "owner", "description", "state", "failing_since", "last_error")
    list_filter = ("state", "is_failing", ("retired_at", admin.EmptyFieldListFilter))
    search_fields = ("owner__exact", "description")
    search_help_text = _("Search by owner or description.")
    ordering = ("-pk",)
    actions = ("pause", "resume", "send_test_event")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Endpoint]:
        """Return the active tenant's endpoints, or all endpoints if no tenant is active.

        Their encrypted columns are deferred.
        """
        return _visible_endpoints().order_by(*self.ordering)

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may add an endpoint that gets no events of other tenants.

        Without ``OUTBOX_TENANTS``, an endpoint in a shared table would belong to no tenant.
        """
        return _only_tenant() in (None, current_tenant()) and super().has_add_permission(request)

    def get_list_display(self, request: HttpRequest) -> Any:
        """Return the columns of the list of endpoints.

        ``owner_model`` is included if an event type declares one. ``tenant`` is included if the
        list shows the endpoints of several tenants.
        """
        return (
            *self.list_display[:1],
            *["owner_model"] * any(owner_models()),
            *super().get_list_display(request)[1:],
            *["tenant"] * (configured() is not None and not _only_tenant()),
        )

    def get_fieldsets(self, request: HttpRequest, obj: Endpoint | None = None) -> Any:
        """Return the form's groups of fields: the endpoint's settings and, once it is saved, its
        status.
        """
        sees_url = obj is None or self._may_change_url(request, obj)
        main = ("owner", "description", "url" if sees_url else "host", "topics", "personal_fields")
        model = ["owner_model"] * (bool(obj.owner_model) if obj else any(owner_models()))
        status = ("state", "disabled_reason", "failing_since", "last_error", "waiting", "missed")
        retired = ["retired_at"] * bool(obj and obj.retired_at)
        headers = ["header_names"] * bool(obj) + ["headers"] * sees_url
        headers += ["delete_headers"] * bool(obj and sees_url)
        return [
            (None, {"fields": (*model, *main)}),
            *(
                [(_("Status"), {"fields": with_times(Endpoint, (*retired, *status))})]
                if obj
                else []
            ),
            (_("Headers"), {"fields": headers}),
            (_("Order and limits"), {"fields": ("ordered", "max_concurrency", "rate_limit")}),
        ]

    def get_readonly_fields(self, request: HttpRequest, obj: Endpoint | None = None) -> Any:
        """Return the fields that this user cannot change."""
        return (
            *(
                "host",
                "header_names",
                *with_times(Endpoint, ("retired_at", "failing_since")),
                "state",
                "disabled_reason",
                "last_error",
                "waiting",
                "missed",
            ),
            *["owner", "owner_model"] * (obj is not None),
            *["personal_fields"] * (not _may(request, "grant")),
            # A grant applies to the personal fields of every topic that the endpoint subscribes to.
            *["topics"] * (obj is not None and not self._may_change_url(request, obj)),
        )

    def get_form(self, request: HttpRequest, obj: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Return the form class, without the URL and the headers if the user may not change the URL."""
        form = super().get_form(request, obj, *args, **kwargs)
        if obj is not None and not self._may_change_url(request, obj):
            for name in ("url", "headers", "delete_headers"):
                form.base_fields.pop(name, None)
        return form

    def _may_change_url(self, request: HttpRequest, endpoint: Endpoint) -> bool:
        # Whoever can change the URL can read what is sent to it.
        is_granting = bool(endpoint.personal_fields) and not _may(request, "grant")
        return self.has_change_permission(request, endpoint) and not is_granting

    @method_decorator(sensitive_post_parameters("url", "initial-url", "headers"))
    @sensitive_variables()
    def changeform_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Show or save the form, and keep the endpoint's URL and headers out of error reports."""
        return super().changeform_view(request, *args, **kwargs)

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Render the endpoint's page, with buttons for the actions that its state and the user
        allow.
        """
        if endpoint := context["original"]:
            context["buttons"] = [
                (each.label, self._address("operate", endpoint.pk, name))
                for name, each in _OPERATIONS.items()
                if endpoint.state in each.states and _may(request, each.permission)
            ]
            context["buttons"].append((_("Events"), self._address("events", endpoint.pk)))
            if self.admin_site.is_registered(Attempt) and request.user.has_perm(
                f"{_APP}.view_attempt"
            ):
                log = reverse(f"admin:{_APP}_attempt_changelist", current_app=self.admin_site.name)
                context["buttons"].append((_("Attempts"), f"{log}?endpoint={endpoint.pk}"))
        return super().render_change_form(request, context, *args, **kwargs)

    def save_model(self, request: HttpRequest, obj: Endpoint, form: Any, change: bool) -> None:
        """Save the endpoint with ``create_endpoint`` or ``update_endpoint``."""
        if not change:
            with _audited(request, "create", ()) as entry:
                obj.pk = api.create_endpoint(**form.values_to_save()).pk
                entry.selection, entry.count = f"endpoint {obj.pk}", 1
        elif values := form.values_to_save():
            with _audited(request, "change", [obj.pk]) as entry:
                api.update_endpoint(obj, **values)
                entry.details, entry.count = ", ".join(sorted(values)), 1

    def delete_model(self, request: HttpRequest, obj: Endpoint) -> None:
        """Delete the endpoint with its deliveries and attempts."""
        with _audited(request, "delete", [obj.pk]) as entry:
            api.delete_endpoint(obj)
            entry.count = 1

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Endpoint]) -> None:
        """Delete the endpoints with their deliveries and attempts."""
        with _audited(request, "delete", [each.pk for each in queryset]) as entry:
            for endpoint in queryset:
                api.delete_endpoint(endpoint)
                entry.count += 1

    @admin.display(description=_("host"))
    def host(self, endpoint: Endpoint) -> str:
        """Return only the host of the endpoint's URL, because the rest may contain a token."""
        return urlsplit(str(endpoint.url)).hostname or ""

    @admin.display(description=_("stored headers"))
    def header_names(self, endpoint: Endpoint) -> str:
        """Return the names of the endpoint's own headers, without their values."""
        return ", ".join(endpoint.header_names) or self.get_empty_value_display()

    @admin.display(description=_("waiting events"))
    def waiting(self, endpoint: Endpoint) -> str:
        """Return the number of the endpoint's pending and blocked deliveries as text, up to "10,000+"."""
        return _counted(Delivery.objects.db_manager(outbox_alias()).open(), endpoint)

    @admin.display(description=_("missed events"))
    def missed(self, endpoint: Endpoint) -> str:
        """Return the number of the endpoint's dead deliveries as text, up to "10,000+".

        The endpoint did not receive these events, and gets them only if somebody replays or resends
        them.
        """
        return _counted(Delivery.objects.db_manager(outbox_alias()).dead(), endpoint)

    def has_operate_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may pause and resume endpoints and send test events."""
        return _may(request, "operate")

    @admin.action(description=_("Pause the selected endpoints"), permissions=["operate"])
    def pause(self, request: HttpRequest, queryset: QuerySet[Endpoint]) -> None:
        """Pause those of the selected endpoints that are active."""
        self._apply_to_all(request, queryset, "pause")

    @admin.action(description=_("Resume the selected endpoints"), permissions=["operate"])
    def resume(self, request: HttpRequest, queryset: QuerySet[Endpoint]) -> None:
        """Resume those of the selected endpoints that are paused or disabled."""
        self._apply_to_all(request, queryset, "resume")

    @admin.action(
        description=_("Send a test event to the selected endpoints"), permissions=["operate"]
    )
    def send_test_event(self, request: HttpRequest, queryset: QuerySet[Endpoint]) -> None:
        """Queue a test event for each of the selected endpoints that is active."""
        self._apply_to_all(request, queryset, "test")

    def _apply_to_all(self, request: HttpRequest, queryset: QuerySet[Endpoint], name: str) -> None:
        operation = _OPERATIONS[name]
        chosen = list(queryset.filter(state__in=operation.states))
        with _audited(request, name, [each.pk for each in chosen]) as entry:
            for endpoint in chosen:
                with suppress(ValidationError):  # Its state has just changed.
                    operation.apply(endpoint, None)
                    self.log_change(request, endpoint, str(operation.label))
                    entry.count += 1
        count = entry.count
        text = ngettext(
            "%(action)s: %(count)d endpoint.", "%(action)s: %(count)d endpoints.", count
        )
        level = messages.SUCCESS if count else messages.WARNING
        self.message_user(request, text % {"action": operation.label, "count": count}, level)

    def get_urls(self) -> list[URLPattern]:
        """Return Django's URL patterns, preceded by the pages for actions, events and a replay's progress."""
        admin_view, name = self.admin_site.admin_view, f"{_APP}_endpoint"
        # A replay commits in chunks.
        operate = outside_transactions(admin_view(self._operate))
        progress = outside_transactions(admin_view(self._progress))
        return [
            path("<int:pk>/operate/<slug:name>/", operate, name=f"{name}_operate"),
            path("<int:pk>/events/", admin_view(self._events), name=f"{name}_events"),
            path("progress/<uuid:key>/", progress, name=f"{name}_progress"),
            *super().get_urls(),
        ]

    def _progress(self, request: HttpRequest, key: UUID) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        return progress_page(request, key, [BulkReplay(self, request)])

    def _events(self, request: HttpRequest, pk: int) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        if (endpoint := self.get_object(request, str(pk))) is None:
            raise Http404
        events, status = events_of(endpoint), request.GET.get("status", "")
        if status in EventStatus.values:
            events = events.filter(status=status)
        page = Paginator(events, self.list_per_page).get_page(request.GET.get("page"))
        context = {
            "title": _("Events"),
            "status": status,
            "statuses": [("", _("all")), *EventStatus.choices],
            "page": page,
            "events": [(each, EventStatus(each.status).label) for each in page],
        }
        return self._page(request, endpoint, "events", context)

    @sensitive_variables()
    def _operate(self, request: HttpRequest, pk: int, name: str) -> HttpResponse:
        operation = _OPERATIONS.get(name)
        if operation is None:
            raise Http404
        if not (self.has_view_permission(request) and _may(request, operation.permission)):
            raise PermissionDenied
        endpoint = self.get_object(request, str(pk))
        if endpoint is None:
            raise Http404
        form, secret = operation.form(request.POST if request.method == "POST" else None), ""
        if form.is_valid():
            try:
                if name == "replay":
                    return BulkReplay(self, request).begin(endpoint, form.cleaned_data)
                with _audited(request, name, [pk]) as entry:
                    answer = operation.apply(endpoint, form)
                    entry.count = 1
            except ValidationError as error:
                form.add_error(None, error)
            else:
                self.log_change(request, endpoint, str(operation.label))
                if operation.permission != "reveal":
                    self.message_user(request, answer, messages.SUCCESS)
                    return HttpResponseRedirect(self._address("change", pk))
                secret = answer  # Not a message, because messages can be stored in cookies.
        context = {
            "title": operation.label,
            "explanation": operation.explanation,
            "form": form,
            "secret": secret,
            "key": uuid4(),
        }
        return self._page(request, endpoint, "operate", context)

    def _page(
        self, request: HttpRequest, endpoint: Endpoint, name: str, context: dict[str, Any]
    ) -> HttpResponse:
        request.current_app = self.admin_site.name
        shared = self.admin_site.each_context(request) | {
            "opts": self.opts,
            "media": self.media,
            "subtitle": str(endpoint),
            "back": self._address("change", endpoint.pk),
        }
        return TemplateResponse(request, f"admin/{_APP}/endpoint/{name}.html", shared | context)

    def _address(self, page: str, *args: object) -> str:
        return reverse(f"admin:{_APP}_endpoint_{page}", args=args, current_app=self.admin_site.name)


class ResultFilter(admin.SimpleListFilter):
    """Filters attempts by success or by the class of their error."""

    title = _("result")
    parameter_name = "result"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return a choice for successes, one for all failures, and one for each class of error."""
        classes = [(each.value, each.value) for each in ErrorClass]
        return [("succeeded", _("succeeded")), ("failed", _("failed")), *classes]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the attempts with the selected result."""
        value = self.value()
        if value == "failed":
            return queryset.exclude(error="")
        if value == "succeeded":
            return queryset.filter(error="")
        return queryset.filter(error=value) if value in tuple(ErrorClass) else queryset


class AttemptAdmin(CompactAdmin[Attempt]):
    """The admin that lists the requests made to webhook endpoints, with their results.

    Viewing a stored response needs the permission ``reveal_endpoint``, because it may echo personal
    data.
    """

    list_display = (
        *("started_at", "endpoint_link", "topic", "message_id"),
        *("number", "status_code", "error", "milliseconds"),
    )
    list_filter = (ResultFilter,)
    lookups = frozenset({"endpoint", "result"})
    search_fields = ("message_id",)
    search_help_text = _("Search by message id, which the receiver sees as webhook-id.")
    ordering = ("-id",)
    actions = ("resend",)
    filters_by_tenant = True

    def has_operate_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may resend events."""
        return _may(request, "operate")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Attempt]:
        """Return the attempts of the active tenant's endpoints, or all if no tenant is active."""
        attempts, tenant = Attempt.objects.using(outbox_alias()).defer("response"), _only_tenant()
        return attempts if tenant is None else attempts.filter(endpoint__in=_visible_endpoints())

    def get_fields(self, request: HttpRequest, obj: Attempt | None = None) -> Any:
        """Return the fields of an attempt's page: the list's columns and the endpoint's response.

        The response is left out unless the user has the permission ``reveal_endpoint``.
        """
        return (*self.list_display, *["response"] * _may(request, "reveal"))

    def render_change_form(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Render an attempt's page, and record in the audit log if it shows a response."""
        attempt = kwargs["obj"]
        if _may(request, "reveal") and attempt.response:
            with _audited(request, "response", [attempt.endpoint_id]) as entry:
                entry.count = 1
        return super().render_change_form(request, *args, **kwargs)

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Attempt], search_term: str
    ) -> tuple[QuerySet[Attempt], bool]:
        """Return the attempts whose message id is the search term, and False as Django's
        ``may_have_duplicates``.

        An empty term matches all attempts, and any other term without a UUID matches none.
        """
        if not search_term.strip():
            return queryset, False
        from django_outbox.operations.messages.pasted import uuids_in

        return queryset.filter(message_id__in=uuids_in(search_term)), False

    @admin.display(description=_("endpoint"))
    def endpoint_link(self, attempt: Attempt) -> str:
        """Return a link to the attempt's endpoint, without querying the endpoint's row."""
        pk = attempt.endpoint_id
        page = reverse(f"admin:{_APP}_endpoint_change", args=[pk], current_app=self.admin_site.name)
        return format_html('<a href="{}">{}</a>', page, Endpoint(pk=pk))

    @admin.display(description=_("duration"))
    def milliseconds(self, attempt: Attempt) -> str:
        """Return the duration of the request as text, such as "120 ms"."""
        return gettext("%(number)s ms") % {"number": f"{attempt.duration * 1000:,.0f}"}

    @admin.action(
        description=_("Resend the events of the selected attempts"), permissions=["operate"]
    )
    def resend(self, request: HttpRequest, queryset: QuerySet[Attempt]) -> None:
        """Queue the event of each selected attempt to be sent to its endpoint again.

        An event is queued only once for an endpoint, even if several of its attempts are selected.
        Disabled endpoints and events that are no longer stored are skipped. If more than 500
        attempts are selected, nothing is queued and an error is shown.
        """
        rows = list(queryset.values_list("endpoint_id", "message_id")[: _MOST_RESENT + 1])
        pairs = set(rows)
        if len(rows) > _MOST_RESENT:
            text = gettext("Select fewer attempts, or use Replay on the endpoint's page.")
            self.message_user(request, text, messages.ERROR)
            return
        endpoints, count = _visible_endpoints().in_bulk({pk for pk, _id in pairs}), 0
        with _audited(request, "resend", endpoints) as entry:
            for pk, message_id in sorted(pairs):
                with suppress(ValidationError):  # The endpoint is disabled.
                    if pk in endpoints and api.resend_event(endpoints[pk], message_id):
                        resent: Any = endpoints[pk]  # The entry belongs in the endpoint's history.
                        self.log_change(request, resent, f"{gettext('Resend')} {message_id}")
                        count += 1
            entry.count, entry.skipped = count, len(pairs) - count
        if count:
            text = ngettext("%(count)d event is queued.", "%(count)d events are queued.", count)
            self.message_user(request, text % {"count": count}, messages.SUCCESS)
        if count < len(pairs):
            text = gettext(
                "Events of disabled endpoints and events that are no longer stored were skipped."
            )
            self.message_user(request, text, messages.WARNING)
