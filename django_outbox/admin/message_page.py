"""The page of one message: why it is not finished, its masked payload and its timeline."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any

from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.arguments import (
    WITH_ARGUMENTS,
    arguments_html,
    as_call,
    has_arguments,
    may_reveal_arguments,
)
from django_outbox.admin.audit import audit_rows
from django_outbox.admin.badges import badge, badge_of, note_outcomes, shown_state
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.confirming import offered_actions
from django_outbox.admin.external_requests import shown_requests
from django_outbox.admin.links import Links
from django_outbox.admin.lists import aggregate_query, query_string
from django_outbox.admin.payload import has_personal, masked_html, pretty, revealed_html
from django_outbox.admin.story import story_context
from django_outbox.admin.timeline import operations_on, timeline
from django_outbox.deliveries.recovery.stages import Stage, Work, stage_of, was_cancelled
from django_outbox.encryption.masking import MASK
from django_outbox.event_types.sealing import hide_arguments
from django_outbox.messages.routing import CALL_KINDS, Kind
from django_outbox.models import DeadLetterStatus, OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.operations.advice import advice_for
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.diagnoses.one_message import outages_of
from django_outbox.operations.diagnoses.receiving import advice_for_unhandled
from django_outbox.operations.messages.causation import cause_of, caused_by
from django_outbox.operations.messages.changes import RESTORE
from django_outbox.operations.messages.external_requests import MOST_REQUESTS
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import (
    SUCCEEDED,
    WORST_FIRST,
    MessageState,
    blocked_by,
    is_postponed,
    state_of,
    waiting_behind,
    with_state,
)
from django_outbox.operations.messages.story import Receiver, Story, as_received, story_of
from django_outbox.operations.messages.task_names import task_of
from django_outbox.tenants import bound_to_outbox

if TYPE_CHECKING:
    from django_stubs_ext import StrOrPromise


#: The message states for which the detail page shows advice about the last error.
_FAILED = (MessageState.RETRYING, MessageState.DEAD)
_POSTPONED = gettext_lazy("Will be tried again when due or requeued. No attempt was counted.")
_OF_A_TASK = {
    MessageState.READY: gettext_lazy("The task waits for a worker."),
    MessageState.PAUSED: gettext_lazy("The task waits until a pause ends."),
    MessageState.IN_FLIGHT: gettext_lazy("The task is running."),
    MessageState.RETRYING: gettext_lazy("The task will be tried after a failure or an outage."),
    MessageState.SCHEDULED: _POSTPONED,
    MessageState.HANDLED: gettext_lazy("The task has succeeded."),
    MessageState.EXPECTED: gettext_lazy(
        "The task has failed with an exception in its throws, so it is no dead letter."
    ),
    MessageState.DEAD: gettext_lazy("The task has failed, and will not be retried automatically."),
    MessageState.REQUEUED: gettext_lazy("The task has failed, and an operator has requeued it."),
    MessageState.STOPPED: gettext_lazy("An operator has stopped the task."),
    MessageState.EXPIRED: gettext_lazy("The task has expired, because it did not start in time."),
    MessageState.BLOCKED: gettext_lazy("The task waits for another task with the same lock."),
    MessageState.DISCARDED: gettext_lazy("The task will not run again."),
}
_OF_A_DURABLE_TASK = {
    MessageState.HANDLED: gettext_lazy("The task has succeeded, or has ended itself with Ignore."),
    MessageState.RETRYING: gettext_lazy("The task waits for a retry."),
    MessageState.BLOCKED: gettext_lazy("The task waits for an earlier call with its order header."),
}


def _read_message(messages: OutboxMessageQuerySet, object_id: str) -> OutboxMessage | None:
    """Return the message with the primary key ``object_id``, or None if there is none.

    Its payload and headers are loaded.
    """
    try:
        pk = int(object_id)
    except ValueError:
        return None
    return with_state(messages.defer(None).filter(pk=pk)).first()


def without_arguments(message: OutboxMessage) -> Any:
    """Return the message's payload, without the arguments if the message calls a task."""
    if message.kind in CALL_KINDS:
        return {**message.payload, "call": MASK}
    payload = copy(message.payload)
    hide_arguments(message.topic, payload)
    return payload


def _revealed_html(message: OutboxMessage, payload: Any) -> SafeString:
    __traceback_hide__ = True
    event_id = as_received(message).canonical_event_id
    return revealed_html(message.topic, payload, event_id, message.source or "")


def _headline(message: OutboxMessage, story: Story) -> tuple[SafeString, StrOrPromise]:
    """Return the badge and the sentence at the top of the page.

    "Published" would hide that a task has not run yet, or that a consumer has failed.
    """
    state = state_of(message)
    if state is not MessageState.PUBLISHED:
        if shown_state(message) is MessageState.REVOKED:
            return badge(message), _("The application has revoked the call.")
        if shown_state(message) is MessageState.PAUSED:
            return badge(message), MessageState.PAUSED.meaning
        return badge(message), _POSTPONED if is_postponed(message) else state.meaning_in_outbox
    if task_of(message.topic):
        for each in story.receivers:
            if each.runs_tasks and each.state in _OF_A_TASK:
                # A Django task's stored result can know more than a finished delivery.
                is_open = each.delivery and not each.delivery.finished_at
                is_revoked = shown_state(message) is MessageState.REVOKED
                top = badge(message) if is_open or is_revoked else badge_of(each.state)
                return top, _outcome_of_task(message, each)
    shown = shown_state(message)
    if shown is MessageState.UNHANDLED:
        return badge(message), _("No consumer handles the event's topic, so it waits for one.")
    if shown is MessageState.RECEIVED:
        return badge(message), _(
            "The event has no deliveries. They were pruned, or no consumer has handled its topic."
        )
    is_of_delivery = message.summary.is_of_delivery  # type: ignore[attr-defined]  # set by note_outcomes()
    if is_of_delivery and shown in WORST_FIRST and shown not in SUCCEEDED:
        return badge(message), shown.meaning
    reached = {each.state for each in story.receivers}
    if any(row.status == DeadLetterStatus.DEAD for _queue, row in story.dead_letters):
        reached.add(MessageState.DEAD)
    for unfinished in (MessageState.DEAD, MessageState.RETRYING, MessageState.BLOCKED):
        if unfinished in reached:
            return badge_of(unfinished), _("The message has left the outbox, but is not finished.")
    return badge(message), shown.meaning if shown is MessageState.HANDLED else state.meaning


def _outcome_of_task(message: OutboxMessage, runner: Receiver) -> StrOrPromise:
    """Return the sentence that says how far a task has got."""
    if not runner.is_durable:
        return _OF_A_TASK[runner.state]
    stage = stage_of(Work(message, runner.delivery))
    if stage is Stage.WITHDRAWN and not was_cancelled(message):
        return _("The call was revoked, and will not run again.")
    if stage is Stage.REVOKED:
        return _("The call has failed, and the application has revoked it.")
    if stage is Stage.INTERRUPTED:
        return _("The call was interrupted, and may have had its effect.")
    return {**_OF_A_TASK, **_OF_A_DURABLE_TASK}[runner.state]


def _message_page(
    admin: MessagesAdmin,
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
    # The only action on a published message is a replay, which skips the calls of durable tasks.
    is_handed_over = message.kind == Kind.DURABLE_TASK and state is MessageState.PUBLISHED
    is_final = (
        state is MessageState.DISCARDED and not among.filter(RESTORE.takes, pk=message.pk).exists()
    )
    topic = message.topic
    payload = without_arguments(message)
    is_personal = has_personal(topic, payload)
    holds_others = state.status in (Status.PENDING, Status.DEAD)
    with bound_to_outbox():  # A cloned message must not show what the original tenant has stored.
        story = story_of(message, among.db)
        links = Links(admin.admin_site, request)
        requests = shown_requests(links, message, story, revealed=revealed)
    told = story_context(admin, request, message, story, revealed=revealed)
    deliveries = [each.delivery for each in story.receivers if each.delivery]
    # A replay would change nothing while no delivery has ended.
    is_open = bool(deliveries) and not any(each.finished_at for each in deliveries)
    is_final |= is_open and state is MessageState.PUBLISHED
    cause, caused = cause_of(message, among), caused_by(message, among)
    note_outcomes([message, *filter(None, [cause]), *caused.messages])
    identified = as_received(message)
    chain = Selection(correlation_id=message.correlation_id or identified.canonical_event_id)
    top, meaning = _headline(message, story)
    outages = outages_of(message, story, among.db)
    if outages and shown_state(message) in (MessageState.READY, MessageState.RETRYING):
        meaning = _("Waits for an outage to end.")
    is_unhandled = any(each.state is MessageState.UNHANDLED for each in story.receivers)
    of_topic = Selection(outcome=MessageState.WAITING, topics=(topic,))
    states = {each.receiver.state for each in told["causes"]}
    can_see_call = has_arguments(topic) and may_reveal_arguments(admin, request)
    has_outcome = any(each.has_outcome for each in requests)
    is_hidden = is_personal or told["has_traceback"] or can_see_call or has_outcome
    context = {
        **told,
        "has_arguments": has_arguments(topic),
        "can_reveal_arguments": can_see_call,
        "arguments": arguments_html(as_call(message)) if revealed and can_see_call else "",
        "external_requests": requests[:MOST_REQUESTS],
        "has_more_requests": len(requests) > MOST_REQUESTS,
        "consumers_id": identified.id if identified.id != message.message_id else None,
        "cause": cause and (cause, badge(cause)),
        "caused": caused,
        "effects": [(each, badge(each)) for each in caused.messages],
        "chain_link": admin.list_address(query_string(chain)),
        "title": message.topic,
        "subtitle": str(message.message_id),
        "message": message,
        "state": state,
        "badge": top,
        "meaning": meaning,
        "outages": outages,
        "unhandled_advice": advice_for_unhandled([topic]) if is_unhandled else "",
        "waiting_link": admin.list_address(query_string(of_topic)),
        "timeline": timeline(message, story.receivers),
        # In other states the error is in the past, so advice about it would be misleading.
        "explanation": advice_for(message.last_cause) if acts_as in _FAILED else "",
        "payload": _revealed_html(message, payload) if revealed else masked_html(topic, payload),
        "headers": pretty(message.headers) if message.headers else "",
        "is_revealed": revealed,
        "can_reveal": admin.may(request, "reveal") and is_hidden,
        "has_personal": is_personal,
        "behind": waiting_behind(message, among) if holds_others else None,
        "blocked_by": blocked_by(message, among) if state is MessageState.BLOCKED else None,
        "actions": [] if is_handed_over or is_final else offered_actions(admin, request, acts_as),
        "is_mixed": len(states) > 1,
        # The consumers above the payload do not repeat the state of the headline.
        "has_badges": len(states) > 1 or any(f">{each.label}<" not in top for each in states),
        "aggregate_link": message.aggregate_id and admin.list_address(aggregate_query(message)),
        "source_link": message.source
        and admin.list_address(query_string(Selection(source=message.source))),
        "correlation_link": message.correlation_id
        and admin.list_address(query_string(Selection(correlation_id=message.correlation_id))),
        **extra_context,
    }
    return admin.respond(request, "message.html", context, is_personal=revealed)


def detail_page(
    admin: MessagesAdmin, request: HttpRequest, object_id: str, extra_context: dict[str, Any]
) -> HttpResponse:
    """Show a message's page with its personal data masked."""
    if request.method not in {"GET", "HEAD"} or not admin.has_view_permission(request):
        raise PermissionDenied
    message = _read_message(admin.get_queryset(request), unquote(object_id))
    if message is None:
        return admin.redirect_with_message(request, _("There is no such message."))
    return _message_page(admin, request, message, extra_context)


def history_page(
    admin: MessagesAdmin, request: HttpRequest, object_id: str, extra_context: dict[str, Any]
) -> HttpResponse:
    """List what operators have done with a message, in the admin or with a command."""
    if not admin.has_view_permission(request):
        raise PermissionDenied
    message = _read_message(admin.get_queryset(request), unquote(object_id))
    if message is None:
        return admin.redirect_with_message(request, _("There is no such message."))
    context = {
        "title": _("History of admin actions"),
        "subtitle": str(message.message_id),
        "message": message,
        "operations": operations_on(message),
    }
    return admin.respond(request, "operations.html", context | extra_context)


def reveal(admin: MessagesAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Show a message's page with its personal data decrypted, and record that in the audit log and
    in Django's admin log.

    This requires the permission ``reveal_outboxmessage``. A request that is not a POST is
    redirected to the masked page.
    """
    if request.method != "POST":
        return HttpResponseRedirect(admin.page_address(pk))
    admin.require_permission(request, "reveal")
    message = _read_message(admin.get_queryset(request), str(pk))
    if message is None:
        raise Http404
    which = Selection(message_ids=(message.message_id,))
    with audited("messages.reveal", which, by=Actor.of_request(request)) as entry:
        what = _("Personal data revealed")
        if has_arguments(message.topic) and may_reveal_arguments(admin, request):
            what, entry.details = _("Personal data and arguments revealed"), WITH_ARGUMENTS
        audit_rows(request, [message], what)
        entry.count = 1
        return _message_page(admin, request, message, {}, revealed=True)
