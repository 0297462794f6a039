"""The admin for outbox messages: the list, the search, the detail page and the URL patterns.

Messages cannot be edited. The list does not load payloads or count the whole table. See
docs/howto/admin.md.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.apps import apps
from django.contrib import admin, messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db import Error as DatabaseError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext
from django.views.decorators.debug import sensitive_variables

from django_outbox.admin import actions, bulk, dashboard, dead_letters, menu
from django_outbox.admin.actions import ACTIONS, MessageAction
from django_outbox.admin.audit import audit_rows, entries_of
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.lists import SECONDS, MessageList, query_string, split_aggregate
from django_outbox.admin.payload import has_personal, masked_html, pretty, revealed_html
from django_outbox.admin.story import name_of, story_context
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.masking import MASK
from django_outbox.event_types.registry import all_event_types
from django_outbox.event_types.sealing import hide_arguments
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.operations.advice import advice_for
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.messages.causation import cause_of, caused_by
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import (
    MessageState,
    blocked_by,
    is_postponed,
    state_of,
    waiting_behind,
    with_state,
)
from django_outbox.operations.messages.story import Progress, Receiver, story_of
from django_outbox.operations.personal_data.index_tags import tags_to_search
from django_outbox.routing import Kind
from django_outbox.tenants import bound_to_outbox
from django_outbox.times import as_element, in_words

if TYPE_CHECKING:
    from django.contrib.admin.models import LogEntry
    from django.contrib.admin.views.main import ChangeList
    from django.urls import URLPattern

logger = logging.getLogger("django_outbox.admin.messages")

# The search uses POST, so that the search term does not appear in URLs, logs or the browser
# history. The browser is then redirected to the list of matches. That URL contains only values that
# are stored in plaintext, or the blind index tag of a personal value.


def people_can_be_searched() -> bool:
    """Return whether messages can be searched by a personal value, such as an email address.

    This requires the encryption app and at least one event type that defines ``index_by``.
    """
    return apps.is_installed("django_outbox.encryption") and any(
        each.index_by for each in all_event_types()
    )


@sensitive_variables("text")
def search_page(admin: OutboxMessageAdmin, request: HttpRequest) -> HttpResponse:
    """Search by message id, aggregate, correlation id or personal value, and redirect to the
    result.
    """
    text = request.POST.get("text", "").strip()
    if request.method != "POST" or not text:
        return HttpResponseRedirect(admin.list_address())
    among = admin.get_queryset(request)
    try:
        pk = _by_message_id(among, text)
        if pk is not None:
            return HttpResponseRedirect(admin.page_address(pk))
        selection = _by_aggregate_or_correlation(admin, request, among, text)
        selection = selection or _by_person(admin, request, among, text)
    except DatabaseError as error:
        # Do not re-raise, because an error report would show the search term in Django's frames.
        kind = type(error).__name__
        logger.error(
            "The search in the admin failed: %s.",
            kind,
            extra={"event": "search_failed", "error": kind},
        )
        words = _("The database could not be searched (%(error)s). Try again in a moment.")
        admin.message_user(request, words % {"error": kind}, messages.ERROR)
        return HttpResponseRedirect(admin.list_address())
    if selection is None:
        admin.message_user(request, _("No message was found."), messages.WARNING)
        return HttpResponseRedirect(admin.list_address())
    return HttpResponseRedirect(admin.list_address(query_string(selection)))


def _by_message_id(among: OutboxMessageQuerySet, text: str) -> int | None:
    try:
        message_id = UUID(text)
    except ValueError:
        return None
    return among.filter(message_id=message_id).values_list("pk", flat=True).first()


def _by_aggregate_or_correlation(
    admin: OutboxMessageAdmin, request: HttpRequest, among: OutboxMessageQuerySet, text: str
) -> Selection | None:
    """Return a ``Selection`` of the messages that have ``text`` as their aggregate (type and id),
    aggregate id or correlation id, tried in that order.

    Return None if no message in ``among`` matches. The selection becomes part of a URL, so this
    keeps a search term out of URLs unless it is already stored in plaintext.
    """
    if len(text) > 360 or "\x00" in text:
        return None
    kind, rest = split_aggregate(text)
    is_complete = True
    for selection in (
        Selection(aggregate_type=kind, aggregate_id=rest),
        Selection(aggregate_id=text),
        Selection(correlation_id=text),
    ):
        found = selection.find(among=among, newest_first=True, most=1, seconds=SECONDS)
        if found.matches:
            return selection
        is_complete &= found.looked_to is None
    if not is_complete:
        told = _(
            "The search timed out before it had checked all pending messages, so a match"
            " may have been missed."
        )
        admin.message_user(request, told, messages.WARNING)
    return None


@sensitive_variables("text")
def _by_person(
    admin: OutboxMessageAdmin, request: HttpRequest, among: OutboxMessageQuerySet, text: str
) -> Selection | None:
    if not people_can_be_searched():
        return None
    try:
        tags = tags_to_search(text, among.db)
    except EncryptionError as error:
        # The error is safe to show: it names the keyring and the key, but not the searched value.
        admin.message_user(request, str(error), messages.ERROR)
        return None
    selection = Selection(index_tags=tuple(tags))
    return selection if tags and selection.messages(among).exists() else None


# The timeline of one message, from its columns and the admin log.


@dataclass(frozen=True, slots=True)
class TimelineEntry:
    """One past or upcoming step in the timeline of a message."""

    at: datetime | None
    title: str
    detail: str = ""
    kind: str = ""
    """The style of the entry: ``good``, ``bad``, ``person`` or an empty string."""


def timeline(
    message: OutboxMessage, entries: Sequence[LogEntry], receivers: Sequence[Receiver] = ()
) -> list[TimelineEntry]:
    """Return a message's timeline: past events by time, then its attempts, then its current state.

    ``message`` must come from ``with_state()``. ``entries`` are its entries in Django's admin log,
    newest first. ``receivers`` are its outcomes at publishers, consumers and webhook endpoints. The
    attempts are one summary entry, which a published message does not get.
    """
    clock: datetime = message.clock  # type: ignore[attr-defined]  # annotated
    past = [
        TimelineEntry(
            message.created_at, _("Enqueued"), _("committed with its business transaction")
        )
    ]
    for entry in reversed(entries):
        by = _("by %(user)s") % {"user": entry.user.get_username()}
        past.append(TimelineEntry(entry.action_time, entry.get_change_message(), by, "person"))
    if message.kind == Kind.DEBEZIUM:
        detail = _(
            "Debezium publishes the message when it reaches this point in the database's log"
        )
        past.append(TimelineEntry(message.published_at, _("For Debezium"), detail))
    elif message.published_at is not None:
        waited = in_words(message.published_at - message.created_at)
        detail = _("%(time)s after it was enqueued") % {"time": waited}
        past.append(TimelineEntry(message.published_at, _("Published"), detail, "good"))
    past += _at_receivers(receivers)
    past.sort(key=lambda event: event.at or clock)
    return [*past, *_attempts(message), *_present_state(message, clock)]


def _at_receivers(receivers: Sequence[Receiver]) -> Iterator[TimelineEntry]:
    for each in receivers:
        if each.kind == "publisher" and each.destination is None:
            continue  # It has the state of the message itself.
        name, failure = name_of(each), each.failure
        is_dead = each.progress == Progress.DEAD
        if failure is not None and failure.exception and not is_dead:
            title = _("Failed: %(name)s") % {"name": name}
            yield TimelineEntry(failure.failed_at, title, failure.exception, "bad")
        if each.at is not None and (each.is_done or is_dead):
            title = f"{capfirst(str(each.progress.label))}: {name}"
            yield TimelineEntry(each.at, title, kind="bad" if is_dead else "good")


def _attempts(message: OutboxMessage) -> Iterator[TimelineEntry]:
    # A requeue of a dead message resets the count, so attempts before that are not included.
    if message.attempts and message.published_at is None:
        title = ngettext("%d attempt", "%d attempts", message.attempts) % message.attempts
        by = _("the last one by %s") % message.leased_by if message.leased_by else ""
        yield TimelineEntry(None, title, by, "bad" if message.last_error else "")


def _present_state(message: OutboxMessage, clock: datetime) -> Iterator[TimelineEntry]:
    due = message.available_at
    match state_of(message):
        case MessageState.IN_FLIGHT:
            left = in_words((message.lease_expires_at or clock) - clock)
            detail = _("%(relay)s is publishing it, and the lease expires in %(time)s") % {
                "relay": message.leased_by or "?",
                "time": left,
            }
            yield TimelineEntry(message.lease_expires_at, _("In flight"), detail)
        case MessageState.DEAD:
            yield TimelineEntry(
                None, _("Dead"), _("it will not be retried unless you requeue it"), "bad"
            )
        case MessageState.DISCARDED:
            yield TimelineEntry(due, _("Discarded"), _("it will not be sent"), "bad")
        case MessageState.BLOCKED:
            yield TimelineEntry(
                due, _("Blocked"), _("waits for an earlier message of its aggregate"), "bad"
            )
        case MessageState.PAUSED:
            detail = _("its topic is paused, or that of an earlier message of its aggregate")
            yield TimelineEntry(None, _("Paused"), detail)
        case MessageState.OTHER_KIND:
            detail = _("this project's relays do not publish messages of the kind “%(kind)s”") % {
                "kind": message.kind
            }
            yield TimelineEntry(due, _("Other kind"), detail)
        case MessageState.SCHEDULED:
            title = _("Next attempt") if is_postponed(message) else _("Scheduled")
            yield TimelineEntry(due, title, _("in %(time)s") % {"time": in_words(due - clock)})
        case MessageState.RETRYING if due > clock:
            detail = _("in %(time)s") % {"time": in_words(due - clock)}
            yield TimelineEntry(due, _("Next attempt"), detail)
        case MessageState.READY | MessageState.RETRYING:
            detail = _("for %(time)s, waiting for the next available relay") % {
                "time": in_words(clock - due)
            }
            yield TimelineEntry(due, _("Due"), detail)
        case MessageState.PUBLISHED:
            pass


# The detail page of a message: its timeline, its masked payload and the message that blocks it.

#: The message states for which the detail page shows advice about the last error.
_FAILED = (MessageState.RETRYING, MessageState.DEAD)
_POSTPONED = gettext_lazy("Will be tried again when due or requeued. No attempt was counted.")


def _badge(message: OutboxMessage) -> SafeString:
    """Return the message's state as HTML."""
    state = Progress.POSTPONED if is_postponed(message) else state_of(message)
    return format_html('<span class="outbox-state outbox-{}">{}</span>', state, state.label)


def _read_message(messages: OutboxMessageQuerySet, object_id: str) -> OutboxMessage | None:
    """Return the message with the primary key ``object_id``, or None if there is none.

    Its payload and headers are loaded, and the arguments of a task message are masked.
    """
    try:
        pk = int(object_id)
    except ValueError:
        return None
    message = with_state(messages.defer(None).filter(pk=pk)).first()
    if message is not None and message.kind == Kind.CELERY_TASK:
        message.payload = {**message.payload, "call": MASK}
    elif message is not None:
        hide_arguments(message.topic, message.payload)
    return message


def _message_page(
    admin: OutboxMessageAdmin,
    request: HttpRequest,
    message: OutboxMessage,
    extra_context: dict[str, Any],
    *,
    revealed: bool = False,
) -> HttpResponse:
    """Render a message's page. If ``revealed`` is true, show personal data and forbid caching."""
    among = admin.get_queryset(request)
    state = state_of(message)
    # A postponed message gets the advice and the actions of a retrying one.
    acts_as = MessageState.RETRYING if is_postponed(message) else state
    topic, payload = message.topic, message.payload
    is_personal = has_personal(topic, payload)
    holds_others = state.status in (Status.PENDING, Status.DEAD)
    with bound_to_outbox():  # A cloned message must not show what the original tenant has stored.
        story = story_of(message, among.db)
    told = story_context(admin, message, story, revealed=revealed)
    cause, caused = cause_of(message, among), caused_by(message, among)
    chain = Selection(correlation_id=message.correlation_id or str(message.message_id))
    context = {
        **told,
        "cause": cause and (cause, _badge(cause)),
        "caused": caused,
        "effects": [(each, _badge(each)) for each in caused.messages],
        "chain_link": admin.list_address(query_string(chain)),
        "title": message.topic,
        "subtitle": str(message.message_id),
        "message": message,
        "state": state,
        "badge": _badge(message),
        "meaning": _POSTPONED if is_postponed(message) else state.meaning,
        "timeline": timeline(message, entries_of(message), story.receivers),
        # In other states the error is in the past, so advice about it would be misleading.
        "explanation": advice_for(message.last_cause) if acts_as in _FAILED else "",
        "payload": revealed_html(topic, payload, message.message_id)
        if revealed
        else masked_html(topic, payload),
        "headers": pretty(message.headers) if message.headers else "",
        "is_revealed": revealed,
        "can_reveal": admin.may(request, "reveal") and (is_personal or told["has_traceback"]),
        "has_personal": is_personal,
        "behind": waiting_behind(message, among) if holds_others else None,
        "blocked_by": blocked_by(message, among) if state is MessageState.BLOCKED else None,
        "actions": admin.actions_on(request, acts_as),
        "aggregate_link": message.aggregate_id and admin.list_address(_aggregate_query(message)),
        "correlation_link": message.correlation_id
        and admin.list_address(query_string(Selection(correlation_id=message.correlation_id))),
        **extra_context,
    }
    return admin.respond(request, "message.html", context, is_personal=revealed)


def reveal(admin: OutboxMessageAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Show a message's page with its personal data decrypted, and record that in the audit log and
    in Django's admin log.

    This requires the permission ``reveal_outboxmessage``. A request that is not a POST is
    redirected to the masked page.
    """
    if request.method != "POST":
        return HttpResponseRedirect(admin.page_address(pk))
    if not admin.may(request, "reveal"):
        raise PermissionDenied
    message = _read_message(admin.get_queryset(request), str(pk))
    if message is None:
        raise Http404
    which = Selection(message_ids=(message.message_id,))
    with audited("messages.reveal", which, by=Actor.of_request(request)) as entry:
        audit_rows(request, [message], _("Personal data revealed"))
        entry.count = 1
        return _message_page(admin, request, message, {}, revealed=True)


def progress_page(admin: OutboxMessageAdmin, request: HttpRequest, key: UUID) -> HttpResponse:
    """Show, continue or cancel a bulk action on messages or dead letters."""
    offered = [
        *(actions.BulkOnMessages(admin, request, each) for each in ACTIONS.values()),
        *(dead_letters.BulkOnLetters(admin, request, name) for name in dead_letters.ACTIONS),
    ]
    return bulk.progress_page(request, key, offered)


def _aggregate_query(message: OutboxMessage) -> str:
    return query_string(
        Selection(aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id)
    )


#: The number of characters of an error that the list shows. The message's page has the whole text.
_ERROR_SHOWN = 80


class OutboxMessageAdmin(MessagesAdmin):
    """The admin for outbox messages.

    Viewing messages requires the ``view_outboxmessage`` permission. The actions require
    ``requeue_outboxmessage``, ``discard_outboxmessage`` and ``replay_outboxmessage``. Reading
    personal data requires ``reveal_outboxmessage``.
    """

    list_display = ("topic_and_id", "state", "aggregate", "timing", "attempts", "error")
    list_display_links = ("topic_and_id",)
    list_per_page = 100
    list_max_show_all = 0
    actions = ("requeue_selected", "discard_selected", "replay_selected")

    class Media:
        css = {"all": ["django_outbox/admin.css"]}
        js = ["django_outbox/dashboard.js"]

    def __init__(self, model: type[OutboxMessage], admin_site: admin.AdminSite) -> None:
        super().__init__(model, admin_site)
        menu.install(admin_site)

    # Views.

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the change list class whose queries each read a limited number of rows."""
        return MessageList

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list of messages, with the dashboard's status sentence above it."""
        context = {
            "title": _("Outbox messages"),
            "can_search_people": people_can_be_searched(),
            "panel_seconds": dashboard.SECONDS,
            **(extra_context or {}),
        }
        response = super().changelist_view(request, context)
        if isinstance(response, TemplateResponse) and response.context_data is not None:
            shown = response.context_data.get("cl")
            if isinstance(shown, MessageList) and (shown.result_count or shown.further):
                on_everything = self.actions_on(request, shown.selection.state)
                response.context_data["everything"] = on_everything
        return response

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show the detail page of one message."""
        if request.method not in {"GET", "HEAD"} or not self.has_view_permission(request):
            raise PermissionDenied
        message = _read_message(self.get_queryset(request), unquote(object_id))
        if message is None:
            self.message_user(request, _("There is no such message."), messages.WARNING)
            return HttpResponseRedirect(self.list_address())
        return _message_page(self, request, message, extra_context or {})

    def get_urls(self) -> list[URLPattern]:
        """Return Django's URL patterns, preceded by those of the outbox's additional pages."""
        return [
            self.extra_path("dashboard/", dashboard.page, "dashboard"),
            self.extra_path("dashboard/panel/", dashboard.panel, "panel"),
            self.extra_path("dead-letters/", dead_letters.page, "dead_letters"),
            self.extra_path("search/", search_page, "search"),
            self.extra_path("act/<slug:name>/", actions.action_page, "act"),
            self.extra_path("progress/<uuid:key>/", progress_page, "progress"),
            self.extra_path("<int:pk>/reveal/", reveal, "reveal"),
            *super().get_urls(),
        ]

    # Permissions.

    def actions_on(self, request: HttpRequest, state: MessageState | None) -> list[MessageAction]:
        """Return the actions that the user may apply to messages in this state, or an empty list if
        ``state`` is None.
        """
        return [
            action
            for action in ACTIONS.values()
            if state in action.offered_on and self.may(request, action.name)
        ]

    def has_requeue_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may requeue messages."""
        return self.may(request, "requeue")

    def has_discard_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may discard messages."""
        return self.may(request, "discard")

    def has_replay_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may replay messages."""
        return self.may(request, "replay")

    # Columns.

    @admin.display(description=gettext_lazy("message"))
    def topic_and_id(self, message: OutboxMessage) -> SafeString:
        """Return HTML that shows the topic with the message id below it."""
        return format_html(
            '{} <span class="outbox-id">{}</span>', message.topic, message.message_id
        )

    @admin.display(description=gettext_lazy("state"))
    def state(self, message: OutboxMessage) -> SafeString:
        """Return the message's state as an HTML badge."""
        return _badge(message)

    @admin.display(description=gettext_lazy("aggregate"), empty_value="-")
    def aggregate(self, message: OutboxMessage) -> SafeString | str:
        """Return the aggregate's type and id as a link to all of its messages, or an empty string
        if the message has no aggregate.
        """
        if not message.aggregate_id:
            return ""
        name = f"{message.aggregate_type} {message.aggregate_id}".strip()
        return format_html('<a href="{}">{}</a>', _aggregate_query(message), name)

    @admin.display(description=gettext_lazy("when"))
    def timing(self, message: OutboxMessage) -> SafeString:
        """Return HTML with the time that matters in the message's state, such as "due in 5
        minutes".
        """
        clock = message.clock  # type: ignore[attr-defined]  # annotated
        match state_of(message):
            case MessageState.PUBLISHED:
                words, moment = _("published %(time)s ago"), message.published_at
            case MessageState.DEAD | MessageState.DISCARDED | MessageState.PAUSED:
                words, moment = _("enqueued %(time)s ago"), message.created_at
            case MessageState.IN_FLIGHT:
                words, moment = _("leased for %(time)s more"), message.lease_expires_at
            case _ if message.available_at > clock:
                words, moment = _("due in %(time)s"), message.available_at
            case _:
                words, moment = _("due for %(time)s"), message.available_at
        assert moment is not None  # noqa: S101 - a constraint of the table, for mypy
        time = in_words(clock - moment)
        return format_html(
            '{}<span class="outbox-note">{}</span>', words % {"time": time}, as_element(moment)
        )

    @admin.display(description=gettext_lazy("last error"))
    def error(self, message: OutboxMessage) -> str:
        """Return the beginning of the message's last error."""
        text = message.last_error
        return text if len(text) <= _ERROR_SHOWN else f"{text[:_ERROR_SHOWN]}…"

    # Actions on the selected rows.

    @admin.action(description=gettext_lazy("Requeue selected…"), permissions=["requeue"])
    def requeue_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for requeueing the selected messages."""
        return actions.confirmation_page(self, request, ACTIONS["requeue"])

    @admin.action(description=gettext_lazy("Discard selected…"), permissions=["discard"])
    def discard_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for discarding the selected messages."""
        return actions.confirmation_page(self, request, ACTIONS["discard"])

    @admin.action(description=gettext_lazy("Replay selected…"), permissions=["replay"])
    def replay_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the confirmation page for replaying the selected messages."""
        return actions.confirmation_page(self, request, ACTIONS["replay"])
