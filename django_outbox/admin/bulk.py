"""Start a bulk action, and show the page with its progress bar and its cancel button.

A bulk action runs in steps, each of which is one short request. The page's script posts these
requests. Without JavaScript, the user presses a button for each step instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, JsonResponse
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.translation import gettext as _

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_utc
from django_outbox.exceptions import OutboxError
from django_outbox.models import AuditEntry, AuditOutcome
from django_outbox.operations import bulk
from django_outbox.operations.audit import ACTION_LABELS, Actor, new_entry, now, user_name
from django_outbox.operations.messages.selection import Selection

if TYPE_CHECKING:
    from django.contrib.admin import ModelAdmin

#: The seconds after which one request of a bulk action starts no further chunk.
SECONDS = 1.0
#: The same limit as ``SECONDS``, for a request that the user starts with the button because the
#: browser has no JavaScript.
SECONDS_BY_HAND = 3.0
#: The progress page continues a bulk action automatically only if the action was last worked on
#: within this time. Otherwise the user has to press a button.
_RECENT: Final = timedelta(minutes=1)


class BulkAction(ABC):
    """The base class of admin actions that are too large for one request, and so run in several.

    An instance represents one kind of action for the user of the current request.

    :param admin: The admin that has the URL pattern ``<app>_<model>_progress`` for ``progress_page``.
    :param code: The action's code in the audit log.
    """

    def __init__(self, admin: ModelAdmin[Any], request: HttpRequest, code: str) -> None:
        self.admin, self.request, self.code = admin, request, code

    @abstractmethod
    def is_permitted(self) -> bool:
        """Return whether the user may apply the action.

        The progress page checks this before it continues or cancels the action. ``start()`` does
        not check it.
        """

    @abstractmethod
    def work(self, step: bulk.Step) -> bool:
        """Carry out as much of the action as fits into one request, and return whether it is
        complete.
        """

    @abstractmethod
    def report(self, entry: AuditEntry) -> str:
        """Return a sentence that tells the user how much the action has changed so far, according
        to its audit log entry.
        """

    @abstractmethod
    def origin(self, entry: AuditEntry) -> str:
        """Return the URL path of the admin page that starts this kind of action. The progress page
        links back to it.
        """

    def start(
        self,
        plan: dict[str, Any],
        selection: Selection | str,
        *,
        reason: str = "",
        back: str,
        write_admin_log: Callable[[], object],
    ) -> HttpResponse:
        """Start the bulk action, carry out its first part, and return a redirect.

        The redirect leads to the progress page if work remains, and to ``back`` if the action is
        complete or has failed. If the same form is posted twice, which its hidden field ``key``
        reveals, the existing action is continued instead.

        :param plan: The initial state, which ``work()`` receives as ``step.plan``.
        :param selection: What the action applies to, for the audit log.
        :param write_admin_log: Called once for a new action, before anything is changed.
        """
        new = new_entry(self.code, selection, Actor.of_request(self.request), reason)
        new.key = _key(self.request)
        page = f"admin:{self.admin.opts.app_label}_{self.admin.opts.model_name}_progress"
        address = reverse(page, args=[new.key], current_app=self.admin.admin_site.name)
        try:
            entry, is_new = bulk.start(new, plan | {"page": address})
        except OutboxError as error:
            self.admin.message_user(self.request, str(error), messages.ERROR)
            return HttpResponseRedirect(back)
        if (entry.action, entry.user_id, entry.tenant) != (new.action, new.user_id, new.tenant):
            raise BadRequest("This form was already used for another action. Reload its page.")
        if is_new:
            try:
                write_admin_log()
            except Exception as error:
                bulk.end(entry, AuditOutcome.FAILED, type(error).__name__)
                raise
        problem = self.advance(entry, SECONDS)
        if problem and not entry.count:
            bulk.end(entry, AuditOutcome.FAILED, problem)
        if entry.outcome == AuditOutcome.UNFINISHED:
            query = urlsplit(back).query
            return HttpResponseRedirect(f"{address}?{query}" if query else address)
        if entry.outcome != AuditOutcome.FAILED:
            level = messages.SUCCESS if entry.count else messages.WARNING
            self.admin.message_user(self.request, self.report(entry), level)
        if entry.details:
            is_error = entry.outcome == AuditOutcome.FAILED or entry.skipped
            level = messages.ERROR if is_error else messages.WARNING
            self.admin.message_user(self.request, entry.details, level)
        return HttpResponseRedirect(back)

    def advance(self, entry: AuditEntry, seconds: float) -> str:
        """Work on the bulk action for about ``seconds``, and reload its audit log entry.

        Return the text of the ``OutboxError`` that interrupted the work, or an empty string if
        there was none. Other exceptions propagate.
        """
        try:
            bulk.advance(entry, self.work, seconds)
        except OutboxError as error:
            entry.refresh_from_db(using=outbox_alias())
            # The error is safe to show: it says how to fix the problem and contains no message data.
            return str(error)
        return ""


def _key(request: HttpRequest) -> UUID:
    try:
        return UUID(request.POST["key"]) if "key" in request.POST else uuid4()
    except ValueError:
        raise BadRequest("The key of the form is not a valid UUID.") from None


def progress_page(request: HttpRequest, key: UUID, offered: Iterable[BulkAction]) -> HttpResponse:
    """Show the progress of the bulk action with this ``key``. On POST, carry out its next part or
    cancel it.

    ``offered`` lists the kinds of action that this page serves. Any other kind, or an unknown key,
    raises ``Http404``. Only the user who started the action can continue it. Anybody who may apply
    such an action can cancel it.
    """
    entry = bulk.find(key)
    action = next((each for each in offered if entry and each.code == entry.action), None)
    if entry is None or action is None:
        raise Http404
    is_own, is_permitted = entry.user_id == str(request.user.pk), action.is_permitted()
    if request.method == "POST":
        is_cancelled = "cancel" in request.POST
        if not is_permitted or not (is_own or is_cancelled):
            raise PermissionDenied
        if is_cancelled:
            bulk.end(entry, AuditOutcome.CANCELLED, f"Cancelled by {user_name(request.user)}.")
        elif "script" in request.POST:
            problem = action.advance(entry, SECONDS)
            return JsonResponse(_progress(action, entry) | {"problem": problem})
        else:
            action.advance(entry, SECONDS_BY_HAND)
        return HttpResponseRedirect(request.get_full_path())
    site, query, origin = action.admin.admin_site, request.GET.urlencode(), action.origin(entry)
    is_recent = as_utc(now()) - as_utc(entry.updated_at) < _RECENT
    context = site.each_context(request) | {
        "opts": action.admin.opts,
        "media": action.admin.media,
        "title": ACTION_LABELS.get(entry.action, entry.action),
        "entry": entry,
        "progress": _progress(action, entry),
        "can_continue": is_own and is_permitted,
        "can_cancel": is_permitted,
        "continues_at_once": is_recent and not entry.details,
        "is_dangerous": entry.action.endswith(".discard"),
        "back": f"{origin}?{query}" if query and "?" not in origin else origin,
    }
    request.current_app = site.name
    return TemplateResponse(request, "admin/django_outbox/progress.html", context)


def _progress(action: BulkAction, entry: AuditEntry) -> dict[str, Any]:
    is_busy = bulk.is_busy(entry)
    waiting = _("Another request is working on this action.") if is_busy else ""
    if is_busy and entry.outcome == AuditOutcome.CANCELLED:
        waiting = _("The last step is still running, so this number is not final.")
    return {
        "text": f"{action.report(entry)} {waiting}".strip(),
        "percent": bulk.percent_done(entry),
        "is_over": entry.outcome != AuditOutcome.UNFINISHED,
        "is_busy": is_busy,
    }
