"""The admin for outbox messages: its list and its URL patterns.

Messages cannot be edited. The list does not load payloads or count the whole table. See
docs/recovery.md.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy
from django.views.decorators.debug import sensitive_post_parameters

from django_outbox.admin import menu, rows
from django_outbox.admin.base import MessagesAdmin
from django_outbox.foundation.orm.reading_once import reading_once
from django_outbox.models import OutboxMessage

if TYPE_CHECKING:
    from django.contrib.admin.views.main import ChangeList


class OutboxMessageAdmin(MessagesAdmin):
    """The admin for outbox messages.

    Viewing messages requires the ``view_outboxmessage`` permission. The actions require
    ``requeue_outboxmessage``, ``discard_outboxmessage`` and ``replay_outboxmessage``. Reading
    personal data requires ``reveal_outboxmessage``.
    """

    list_display = ("name", "state", "short_id", "queue", "timing", "error")
    list_display_links = ()  # The first column.
    list_per_page = 100
    list_max_show_all = 0
    actions = ("requeue_selected", "discard_selected", "restore_selected", "replay_selected")
    extra_pages = (
        ("dashboard/", "dashboard.page", "dashboard"),
        ("dashboard/panel/", "dashboard.panel", "panel"),
        ("dead-letters/", "dead_letters.page", "dead_letters"),
        ("consumers/", "consumers.list_page", "consumers"),
        ("running-times/", "running_times.page", "running_times"),
        ("consumers/<slug:kind>/", "consumers.page", "consumer"),
        ("deliveries/<slug:name>/", "delivery_actions.action_page", "deliveries"),
        ("selected/<slug:name>/", "consumer_pauses.selected_page", "selected"),
        ("stop/<int:pk>/", "stopping.page", "stop"),
        ("try-now/<int:pk>/", "outages.try_now_page", "try_now"),
        ("missing-events/", "missing_events.dismiss_page", "dismiss_missing"),
        ("id/<uuid:key>/", "search.by_id", "by_id"),
        ("search/", "search.search_page", "search"),
        ("search/calls/", "call_search.page", "find_calls"),
        ("search/payloads/", "payload_search.page", "find_payloads"),
        ("act/<slug:name>/", "actions.action_page", "act"),
        ("progress/<uuid:key>/", "progress.progress_page", "progress"),
        ("<int:pk>/reveal/", "message_page.reveal", "reveal"),
    )

    class Media:
        js = ["django_outbox/dashboard.js"]

    def __init__(self, model: type[OutboxMessage], admin_site: admin.AdminSite) -> None:
        super().__init__(model, admin_site)
        menu.install(admin_site)

    # Views.

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the change list class whose queries each read a limited number of rows."""
        from django_outbox.admin.lists import MessageList

        return MessageList

    @method_decorator(sensitive_post_parameters("text"))
    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list of messages, with the dashboard's status sentence above it."""
        from django_outbox.admin import dashboard
        from django_outbox.admin.arguments import may_reveal_arguments
        from django_outbox.admin.search import may_search_people

        context = {
            "title": _("Outbox messages"),
            "can_search_people": may_search_people(self, request),
            "can_search_calls": may_reveal_arguments(self, request),
            # A function, so that the text is not among the variables of an error report.
            "unmatched_text": lambda: request.POST.get("text", ""),
            "panel_seconds": dashboard.SECONDS,
            **(extra_context or {}),
        }
        # A POST runs an action, and that of a subclass can change anything.
        with reading_once() if request.method == "GET" else nullcontext():
            response = super().changelist_view(request, context)
            if isinstance(response, TemplateResponse) and response.context_data is not None:
                self._complete_list(request, response.context_data)
        return response

    def _complete_list(self, request: HttpRequest, context: dict[str, Any]) -> None:
        from django_outbox.admin.confirming import offered_actions
        from django_outbox.admin.lists import MessageList

        shown = context.get("cl")
        if isinstance(shown, MessageList):
            shown.count_tabs()
            if shown.result_count or shown.further:
                context["everything"] = offered_actions(self, request, shown.selection.shown_state)

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show the detail page of one message."""
        from django_outbox.admin.message_page import detail_page

        return detail_page(self, request, object_id, extra_context or {})

    def history_view(
        self, request: HttpRequest, object_id: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show what operators have done with one message. Django's admin log has only a part of that."""
        from django_outbox.admin.message_page import history_page

        return history_page(self, request, object_id, extra_context or {})

    def get_actions(self, request: HttpRequest, action_location: Any = None) -> dict[str, Any]:
        """Return the actions. A replay concerns all consumers, so a tab that lists only some has none."""
        from django_outbox.admin.lists import selection_in
        from django_outbox.operations.messages.states import SUCCEEDED

        # Django 6.1 has added the second parameter, and looks for its name.
        location = {} if action_location is None else {"action_location": action_location}
        actions = super().get_actions(request, **location)
        listed = selection_in(request.GET.urlencode())
        if listed and listed.outcome and listed.outcome not in SUCCEEDED:
            actions.pop("replay_selected", None)
        return actions

    # Permissions.

    def has_requeue_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may requeue messages."""
        return self.may(request, "requeue")

    def has_discard_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may discard messages."""
        return self.may(request, "discard")

    def has_restore_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may undo a discard."""
        return self.may(request, "requeue")

    def has_replay_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may replay messages."""
        return self.may(request, "replay")

    # Columns. Each message has its ``summary`` and its ``id_link``.

    @admin.display(description=gettext_lazy("name"))
    def name(self, message: OutboxMessage) -> str:
        """Return the task or the topic, followed by the aggregate and the source."""
        from django_outbox.operations.messages.task_names import task_of

        return rows.name(task_of(message.topic) or message.topic, rows.note_of(message))

    @admin.display(description=gettext_lazy("state"))
    def state(self, message: OutboxMessage) -> Any:
        """Return the message's state as a badge."""
        from django_outbox.admin.badges import badge

        return badge(message)

    @admin.display(description=gettext_lazy("id"))
    def short_id(self, message: Any) -> Any:
        """Return a part of the message id, as a link."""
        return message.id_link

    @admin.display(description=gettext_lazy("queue"))
    def queue(self, message: Any) -> str:
        """Return the queue, if it is known."""
        return rows.one_line(message.summary.queue)

    @admin.display(description=gettext_lazy("when"))
    def timing(self, message: Any) -> str:
        """Return the time that matters in the message's state, such as that of its next attempt."""
        return rows.age(message.summary.at, message.clock, message.summary.time_label)

    @admin.display(description=gettext_lazy("error"))
    def error(self, message: Any) -> str:
        """Return the last error, in the outbox or at the message's consumers."""
        return rows.one_line("; ".join(message.summary.errors))

    # A subclass may name these columns in its own ``list_display``.

    topic_and_id = name

    @admin.display(description=gettext_lazy("aggregate"))
    def aggregate(self, message: OutboxMessage) -> str:
        """Return the aggregate as a link to all of its messages, or an empty string."""
        from django_outbox.admin.lists import aggregate_query

        text = rows.aggregate_of(message)
        query = aggregate_query(message)
        return text and format_html('<a href="{}">{}</a>', query, text)

    @admin.display(description=gettext_lazy("attempts"))
    def attempts_made(self, message: Any) -> Any:
        """Return the attempts of the delivery that gives the message its state, or else the relay's."""
        return message.summary.attempts

    # Actions on the selected rows.

    @admin.action(description=gettext_lazy("Requeue selected…"), permissions=["requeue"])
    def requeue_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for requeueing the selected messages."""
        return self._confirmation_page(request, "requeue")

    @admin.action(description=gettext_lazy("Discard selected…"), permissions=["discard"])
    def discard_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for discarding the selected messages."""
        return self._confirmation_page(request, "discard")

    @admin.action(description=gettext_lazy("Restore selected…"), permissions=["restore"])
    def restore_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for undoing the discard of the selected messages."""
        return self._confirmation_page(request, "restore")

    @admin.action(description=gettext_lazy("Replay selected…"), permissions=["replay"])
    def replay_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for replaying the selected messages."""
        return self._confirmation_page(request, "replay")

    def _confirmation_page(self, request: HttpRequest, name: str) -> HttpResponse:
        from django_outbox.admin.actions import confirmation_page

        return confirmation_page(self, request, name)
