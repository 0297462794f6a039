"""The search for messages by id, task, topic, aggregate, correlation id or personal value."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from uuid import UUID

from django.apps import apps
from django.contrib import messages
from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.deliveries import is_name
from django_outbox.admin.links import Links
from django_outbox.admin.lists import SECONDS, query_string, split_aggregate
from django_outbox.admin.outboxes import in_outbox
from django_outbox.conf import outbox_settings, task_backends
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.event_types.registry import all_event_types
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import Kind
from django_outbox.models import DeadLetterStatus, Delivery, OutboxMessageQuerySet, StoredDeadLetter
from django_outbox.operations.dead_letters.table import DeadLetterTable
from django_outbox.operations.messages.outcomes import dead_letters, has_outcomes
from django_outbox.operations.messages.pasted import ids_in, readings, unwrapped, uuids_in
from django_outbox.operations.messages.received_ids import known_to_consumers_as, with_event_id
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import declared_durable_tasks
from django_outbox.operations.personal_data.index_tags import tags_to_search
from django_outbox.operations.selected.ids import ids_like, short_id_in
from django_outbox.parts import outbox_mailers
from django_outbox.runtime.visiting import read_each

logger = get_logger("django_outbox.admin.messages")

#: The query string of an empty list.
_NOTHING = "?unmatched=1"
#: An e-mail address, with or without a display name. An aggregate as ``type:id`` does not match.
_ADDRESS = re.compile(r"(?:[^<]*<|mailto:)?[^:<@]*@.*", re.DOTALL)
_TOPIC = re.compile(r"[\w:/-]+(?:\.[\w:/-]+)*")
#: A part of an id has no index, so it is searched for among this many of the latest messages.
RECENT = 100_000

# The search uses POST, so that the search term does not appear in URLs, logs or the browser
# history. The browser is then redirected to the list of matches. That URL contains only values that
# are stored in plaintext, or the blind index tag of a personal value.


def people_can_be_searched() -> bool:
    """Return whether messages can be searched by a personal value, such as an email address.

    This requires the encryption app, and either an event type that defines ``index_by``, or mail
    in the outbox and the keyring ``index``.
    """
    return apps.is_installed("django_outbox.encryption") and (
        any(each.index_by for each in all_event_types())
        or bool(outbox_mailers() and _is_mail_indexed())
    )


def may_search_people(admin: MessagesAdmin, request: HttpRequest) -> bool:
    """Return whether the user may search by a personal value. A match reveals who a message is about."""
    return people_can_be_searched() and admin.may(request, "reveal")


def _is_mail_indexed() -> bool:
    from django_outbox.mail.recipients import is_indexed  # Only a project with mail needs it.

    return is_indexed()


@sensitive_variables("text")
def search_page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Search by message id, aggregate, correlation id or personal value, and redirect to the
    result.
    """
    text = request.POST.get("text", "").strip()
    if request.method != "POST" or not text:
        return HttpResponseRedirect(admin.list_address())
    found = _in_each_outbox(admin, partial(_search, admin, request, text))
    not_found = _not_found(admin, request, is_address=bool(_ADDRESS.fullmatch(text)))
    response = _show(admin, request, found, not_found)
    if not found:
        # The browser posts the text again, so the list can offer it without a URL, cookie or session.
        response.status_code = HTTPStatus.TEMPORARY_REDIRECT
    return response


@sensitive_variables()
def _search(admin: MessagesAdmin, request: HttpRequest, text: str) -> str | None:
    """Return the URL of what the text finds in the current outbox, or None."""
    among, tried = admin.get_queryset(request), readings(text)
    if " " in text:  # The rest of a log line is slow to search for, and may be personal.
        tried.sort(key=ids_in(text).__contains__, reverse=True)
    for each in tried:
        if address := _search_exactly(admin, request, among, each):
            return address
    if (message_id := _by_short_id(among, text)) is not None:
        return _page_of(admin, request, str(message_id))
    scan = known_to_consumers_as(among, uuids_in(text), SECONDS)
    if scan.pk is not None:
        return admin.page_address(scan.pk)
    plain = unwrapped(text)
    selection = _by_topic(among, plain) or _among_all_received(among, plain)
    selection = selection or _by_cause(among, text)
    if selection is None and not scan.is_complete:
        told = _("The search timed out before it had checked the ids of older messages.")
        _tell_once(admin, request, told, messages.WARNING)
    return None if selection is None else admin.list_address(query_string(selection))


@sensitive_variables()
def _search_exactly(
    admin: MessagesAdmin, request: HttpRequest, among: OutboxMessageQuerySet, text: str
) -> str | None:
    is_withheld = _is_withheld(text)
    own = _by_message_id(among, text)
    found = set() if own is None else {own}
    if outbox_settings().celery.receive_from and not is_withheld and "\x00" not in text:
        found |= with_event_id(among, text, 2)
    # A number may be in other payloads too, and the list offers to look there.
    if len(found) > 1 or (found and own is None and text.isdecimal()):
        return admin.list_address(query_string(Selection(event_id=text)))
    if found:
        return admin.page_address(found.pop())
    if address := _page_of(admin, request, text):
        return address
    selection = None if is_withheld else _by_aggregate_or_correlation(admin, request, among, text)
    selection = selection or _by_person(admin, request, among, text)
    selection = selection or _by_task(among, text)
    return None if selection is None else admin.list_address(query_string(selection))


@sensitive_variables()
def _is_withheld(text: str) -> bool:
    """Return whether the text must not be sent to the database, which may log it."""
    return bool(_ADDRESS.fullmatch(unwrapped(text))) and people_can_be_searched()


@sensitive_variables()
def _among_all_received(among: OutboxMessageQuerySet, text: str) -> Selection | None:
    """Return the received events with this source or id. Neither has an index, so this is tried last."""
    if not outbox_settings().celery.receive_from or "\x00" in text or _is_withheld(text):
        return None
    for selection in (Selection(source=text), Selection(event_id=text)):
        if selection.find(among=among, newest_first=True, most=1, seconds=SECONDS).matches:
            return selection
    return None


@sensitive_variables()
def _by_cause(among: OutboxMessageQuerySet, text: str) -> Selection | None:
    """Return the messages that were caused by one which is not stored here. No index has causes."""
    for cause in map(str, uuids_in(text)[:1]):
        selection = Selection(causation_id=cause)
        if selection.find(among=among, newest_first=True, most=1, seconds=SECONDS).matches:
            return selection
    return None


@sensitive_variables()
def _in_each_outbox(
    admin: MessagesAdmin, find: Callable[[], str | None], *, is_unique: bool = False
) -> dict[str, str | Exception]:
    """Return the URL that ``find`` returns, or its database error, for each outbox that has either.

    The page's own outbox comes first. With ``is_unique``, a match there ends the search.
    """
    own, found = outbox_alias(), dict[str, str | Exception]()
    try:
        if address := find():
            found[own] = address
            if is_unique:
                return found
    except DatabaseError as error:
        # Do not re-raise, because an error report would show the search term in Django's frames.
        found[own] = error

    @sensitive_variables()
    def read(alias: str) -> str | None:
        return find()

    for alias, result in read_each([it for it in listed_aliases() if it != own], read).items():
        if isinstance(result, str):
            found[alias] = in_outbox(admin.admin_site, result, alias)
        elif isinstance(result, DatabaseError):
            found[alias] = result
        elif result is not None:
            raise result
    return found


@sensitive_variables()
def _show(
    admin: MessagesAdmin, request: HttpRequest, found: dict[str, str | Exception], not_found: str
) -> HttpResponse:
    """Redirect to the first match, and name the other databases that have matches or have failed."""
    for alias, error in found.items():
        if isinstance(error, Exception):
            _report_failure(admin, request, alias, type(error).__name__)
    matches = [(url, alias) for alias, url in found.items() if isinstance(url, str)]
    if not found:
        admin.message_user(request, not_found, messages.WARNING)
    if len(matches) > 1:
        links = format_html_join(", ", '<a href="{}">{}</a>', matches[1:])
        words = _("These are the matches in {alias}. Other databases have matches too: {links}.")
        text = format_html(words, alias=matches[0][1], links=links)
        admin.message_user(request, text, messages.WARNING)
    return HttpResponseRedirect(matches[0][0] if matches else admin.list_address(_NOTHING))


def _report_failure(admin: MessagesAdmin, request: HttpRequest, alias: str, kind: str) -> None:
    logger.error(
        "The search in the admin failed: %s.",
        f"{kind} in the database {alias!r}" if listed_aliases() else kind,
        extra={"event": "search_failed", "error": kind},
    )
    words = (
        _("The database %(alias)r could not be searched (%(error)s). Try again in a moment.")
        if listed_aliases()
        else _("The database could not be searched (%(error)s). Try again in a moment.")
    )
    admin.message_user(request, words % {"alias": alias, "error": kind}, messages.ERROR)


def _tell_once(admin: MessagesAdmin, request: HttpRequest, text: str, level: int) -> None:
    """Show a notice, unless another reading of the same search text has already caused it."""
    told = vars(request).setdefault("outbox_search_notices", set())
    if text not in told:
        told.add(text)
        admin.message_user(request, text, level)


def _not_found(admin: MessagesAdmin, request: HttpRequest, *, is_address: bool) -> str:
    """Return the text for a search without a result, with the reasons why an address may be missed."""
    sentences = [_("No message was found.")]
    if people_can_be_searched() and not may_search_people(admin, request):
        sentences.append(
            _("Searching by a personal value requires the permission to reveal personal data.")
        )
    elif is_address and outbox_mailers():
        sentences.append(
            _(
                "Mail is not found if it was pruned, if it was stored without a blind index, or if"
                " its recipient's account was closed."
            )
            if people_can_be_searched()
            else _('To find mail by its recipient, configure the keyring "index".')
        )
    if is_address and people_can_be_searched():
        sentences.append(_("To search for an aggregate id with an @, put a colon before it."))
    sentences.append(
        _("To find this exact value in the payloads' plain fields, choose “Look in payloads”.")
    )
    return " ".join(sentences)


def by_id(admin: MessagesAdmin, request: HttpRequest, key: UUID) -> HttpResponse:
    """Redirect to the page of the message with this message id."""
    found = _in_each_outbox(admin, partial(_page_of, admin, request, str(key)), is_unique=True)
    return _show(admin, request, found, _("There is no such message."))


def _by_message_id(among: OutboxMessageQuerySet, text: str) -> int | None:
    try:
        message_id = UUID(text)
    except ValueError:
        return None
    return among.filter(message_id=message_id).values_list("pk", flat=True).first()


@sensitive_variables()
def _by_short_id(among: OutboxMessageQuerySet, text: str) -> UUID | None:
    """Return the only recent or dead message whose id ends or begins like this, as the lists show it."""
    if not (part := short_id_in(text)):
        return None
    last = among.order_by("-pk").values_list("pk", flat=True).first() or 0
    found = ids_like(part, among.filter(pk__gt=last - RECENT)) | ids_like(part, among.dead())
    if has_deliveries(among.db):
        dead = ids_like(part, Delivery.objects.using(among.db).dead())
        found.update(among.filter(message_id__in=dead).values_list("message_id", flat=True))
    if has_table(StoredDeadLetter, among.db):
        found |= ids_like(part, dead_letters().using(among.db))
    return found.pop() if len(found) == 1 else None


@sensitive_variables()
def _page_of(admin: MessagesAdmin, request: HttpRequest, text: str) -> str | None:
    """Return the URL of the message with this id, or else that of its dead letter in the table."""
    if (pk := _by_message_id(admin.get_queryset(request), text)) is not None:
        return admin.page_address(pk)
    try:
        message_id = UUID(text)
    except ValueError:
        return None
    for queue, row in DeadLetterTable(outbox_alias()).of_messages([message_id]):
        if row.status == DeadLetterStatus.DEAD:
            links = Links(admin.admin_site, request)
            return links.page("dead_letters", queue=queue, id=str(message_id))
    return None


@sensitive_variables()
def _by_task(among: OutboxMessageQuerySet, text: str) -> Selection | None:
    """Return the calls of the task with this name. The last part of a durable task's name is enough."""
    declared = declared_durable_tasks()
    names = [text] if text in declared else [it for it in declared if it.endswith(f".{text}")]
    names = names or [it for it in declared if f".{it}".lower().endswith(f".{text}".lower())]
    if len(names) == 1:
        return Selection(task=names[0])
    is_path = "." in text and len(text) <= 255 and all(it.isidentifier() for it in text.split("."))
    if not is_path or not (has_outcomes() or task_backends()):
        return None
    found = Selection(task=text).find(among=among, newest_first=True, most=1, seconds=SECONDS)
    return found.selection if found.matches else None


@sensitive_variables()
def _by_topic(among: OutboxMessageQuerySet, text: str) -> Selection | None:
    """Return the messages with this topic. No index has topics, so this is tried late."""
    if not _TOPIC.fullmatch(text) or not is_name(text) or ids_in(text):
        return None
    declared = (it.topic for it in all_event_types() if it.topic.lower() == text.lower())
    spellings = Selection(topics=tuple({text, text.lower(), *declared}))
    found = spellings.find(among=among, newest_first=True, most=1, seconds=SECONDS)
    return Selection(topics=(found.matches[0].topic,)) if found.matches else None


def _by_aggregate_or_correlation(
    admin: MessagesAdmin, request: HttpRequest, among: OutboxMessageQuerySet, text: str
) -> Selection | None:
    """Return a ``Selection`` of the messages that have ``text`` as their aggregate (type and id),
    aggregate id or correlation id, tried in that order.

    Return None if no message in ``among`` matches. The selection becomes part of a URL, so this
    keeps a search term out of URLs unless it is already stored in plaintext.
    """
    if len(text) > 360 or "\x00" in text:
        return None
    kind, rest = split_aggregate(text)
    selections = [
        Selection(aggregate_type=kind, aggregate_id=rest),
        Selection(aggregate_id=text),
        Selection(correlation_id=text),
    ]
    kind, _space, rest = text.partition(" ")  # Lists show an aggregate as "order 20007".
    if kind and rest:
        selections.append(Selection(aggregate_type=kind, aggregate_id=rest))
    is_complete = True
    for selection in selections:
        found = selection.find(among=among, newest_first=True, most=1, seconds=SECONDS)
        if found.matches:
            return selection
        is_complete &= found.looked_to is None
    if not is_complete:
        told = _(
            "The search timed out before it had checked all pending messages, so a match"
            " may have been missed."
        )
        _tell_once(admin, request, told, messages.WARNING)
    return None


@sensitive_variables("text")
def _by_person(
    admin: MessagesAdmin, request: HttpRequest, among: OutboxMessageQuerySet, text: str
) -> Selection | None:
    if not may_search_people(admin, request):
        return None
    try:
        tags = tags_to_search(text, among.db)
    except EncryptionError as error:
        # The error is safe to show: it names the keyring and the key, but not the searched value.
        _tell_once(admin, request, str(error), messages.ERROR)
        return None
    if _receives_indexed_topics(among):
        told = _("Received events are not found by a personal value. Search in their sender.")
        _tell_once(admin, request, told, messages.WARNING)
    selection = Selection(index_tags=tuple(tags))
    return selection if tags and selection.messages(among).exists() else None


def _receives_indexed_topics(among: OutboxMessageQuerySet) -> bool:
    """Return whether recent events with ``index_by`` were received. They are stored without a tag."""
    topics = {each.topic for each in all_event_types() if each.index_by}
    last = among.order_by("-pk").values_list("pk", flat=True).first() or 0
    return among.filter(pk__gt=last - RECENT, kind=Kind.RECEIVED, topic__in=topics).exists()
