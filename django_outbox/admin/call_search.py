"""The search among one task's calls by an argument, and the steps that it shares with the search in payloads.

Arguments may be encrypted and have no index, so each request reads a limited number of calls, newest
first. The term is posted and compared in this process. Neither it nor a value that matches
reaches a URL, a log or an SQL statement.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final
from uuid import UUID

from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables

from django_outbox.admin.arguments import arguments_of, as_call, may_reveal_arguments
from django_outbox.admin.audit import audit_rows
from django_outbox.admin.badges import badge, note_outcomes
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.choosing import row_id
from django_outbox.admin.deliveries import is_name
from django_outbox.admin.links import Links
from django_outbox.admin.rows import age, id_link, name, note_of, short_ids
from django_outbox.admin.terms import Term
from django_outbox.foundation.logs.text import printable
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.messages.pasted import ids_in, unwrapped
from django_outbox.operations.messages.selection import FoundMessages, Selection
from django_outbox.operations.messages.states import with_state
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.tallies import TASK

#: The most calls that one request reads.
CALLS = 10_000
#: The most matches that one request shows.
MATCHES = 100
#: The seconds for which a request looks for the task's calls, and then again for which it reads them.
SECONDS = 3.0
#: The number of payloads that one query reads. A payload of more than ``_LARGE`` bytes is read alone.
_CHUNK: Final = 100
_LARGE: Final = 100_000


@dataclass(slots=True)
class Searched:
    """What one request has read and found."""

    looked_to: int | None
    """The id of the row before which the search can continue, or None if no older one is left."""
    matches: dict[int, str] = field(default_factory=dict, repr=False)
    """The values that have matched, by the id of their row."""
    read: int = 0
    unreadable: int = 0
    shortened: int = 0
    """The number of messages of which only a part was searched, such as Celery's text for logs."""


@sensitive_variables()
def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Search the next calls of a task, record that in the audit log, and list the matches."""
    __traceback_hide__ = True
    if not may_reveal_arguments(admin, request):
        raise PermissionDenied
    task = request.GET.get("name", "")
    term = request.POST.get("term", "").strip()
    if not is_name(task):
        raise BadRequest("The name of the task is not valid.")
    back = Links(admin.admin_site, request).consumer(TASK, task)
    if not term:
        return HttpResponseRedirect(back)
    among = admin.get_queryset(request)
    selection = Selection(task=task, before=row_id(request.POST.get("before") or 0))
    with audited("messages.search", selection, by=Actor.of_request(request)) as entry:
        searched = _search(among, selection, term)
        entry.count = len(searched.matches)
        entry.details = f"Calls searched: {searched.read:,}."
    found = rows_found(among, searched)
    if found:
        which = Selection(message_ids=tuple(each.message_id for each in found))
        with audited("messages.reveal", which, by=Actor.of_request(request)) as entry:
            audit_rows(request, found, _("Matching arguments revealed"))
            entry.count = len(found)
            entry.details = "Only the arguments that matched a search."
    context = {
        "title": _("Calls of %s") % task,
        "task": task,
        "back": back,
        "is_continued": bool(selection.before),
    }
    return results_page(admin, request, "found_calls.html", term, searched, found, context)


def rows_found(among: OutboxMessageQuerySet, searched: Searched) -> list[OutboxMessage]:
    """Return the messages that have matched, newest first, with their states."""
    found = list(with_state(among.filter(pk__in=list(searched.matches)).order_by("-id")))
    note_outcomes(found)
    return found


@sensitive_variables()
def results_page(
    admin: MessagesAdmin,
    request: HttpRequest,
    template: str,
    term: str,
    searched: Searched,
    found: list[OutboxMessage],
    context: dict[str, Any],
) -> HttpResponse:
    """List the matches, and say how far back the search has got."""
    __traceback_hide__ = True
    short = short_ids(each.message_id for each in found)

    def cells(message: Any) -> dict[str, Any]:
        url = admin.page_address(message.pk)
        return {
            "name": name(task_of(message.topic) or message.topic, note_of(message)),
            "link": id_link(message.message_id, short[message.message_id], url, new_tab=True),
            "badge": badge(message),
            "age": age(message.created_at, message.clock),
            "value": lambda: printable(searched.matches[message.pk]),
        }

    covered = admin.get_queryset(request).filter(pk__gte=searched.looked_to or 0)
    shared = {
        "searched": searched,
        "oldest": covered.order_by("id").first(),
        "found": [(each, cells(each)) for each in found],
        # A function, so that the term is not among the variables of a template's error report.
        "term": lambda: term,
    }
    return admin.respond(request, template, shared | context, is_personal=True)


@sensitive_variables()
def _search(among: OutboxMessageQuerySet, selection: Selection, term: str) -> Searched:
    __traceback_hide__ = True
    wanted = Term(term)
    own_ids = {unwrapped(term), *ids_in(term)}

    def look_at(row: OutboxMessage, searched: Searched) -> None:
        __traceback_hide__ = True
        for own in own_ids & {row.correlation_id, str(row.message_id)} - {""}:
            searched.matches[row.pk] = own
        arguments = arguments_of(as_call(row))
        searched.shortened += isinstance(arguments["args"], str)
        if values := wanted.found_in(_values(arguments)):
            searched.matches[row.pk] = " · ".join(values)

    calls = selection.find(among=among, newest_first=True, most=CALLS, seconds=SECONDS)
    return read_messages(among, calls, look_at, monotonic() + SECONDS)


@sensitive_variables()
def read_messages(
    among: OutboxMessageQuerySet,
    messages: FoundMessages,
    look_at: Callable[[OutboxMessage, Searched], None],
    until: float,
) -> Searched:
    """Let ``look_at`` note whether each message matches, until enough do or ``monotonic()`` is ``until``."""
    __traceback_hide__ = True
    ids = [each.id for each in messages.matches]
    searched = Searched(messages.looked_to)
    for row in _rows(among, ids):
        searched.read += 1
        try:
            look_at(row, searched)
        except Exception:  # A key is missing, or another program has written the row.
            searched.unreadable += 1
        if row.pk != ids[-1] and (len(searched.matches) >= MATCHES or monotonic() >= until):
            searched.looked_to = row.pk
            return searched
    return searched


def _rows(among: OutboxMessageQuerySet, ids: list[int]) -> Iterator[OutboxMessage]:
    """Yield the rows with their payloads, without keeping several large ones in memory."""
    __traceback_hide__ = True
    whole = among.defer(None)
    for start in range(0, len(ids), _CHUNK):
        chunk = ids[start : start + _CHUNK]
        small = whole.filter(size__lte=_LARGE).in_bulk(chunk)
        for pk in chunk:
            yield from [small[pk]] if pk in small else whole.filter(pk=pk)


def _values(value: Any) -> Iterator[str]:
    """Yield the text of each key, string and number in the arguments, however deeply it is nested."""
    __traceback_hide__ = True
    if isinstance(value, dict) and value.keys() == {"__type__", "__value__"}:
        if value["__type__"] == "uuid":  # kombu stores it without hyphens.
            yield from (str(UUID(each)) for each in _values(value["__value__"]) if each != "hex")
            return
        value = value["__value__"]
    if isinstance(value, dict):
        yield from (key for key in value if key not in ("args", "kwargs"))
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _values(each)
    elif value is not None:
        yield str(value)
