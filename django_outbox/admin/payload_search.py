"""The search for an exact value in the payloads.

It reads the text that a message's page shows before *Reveal personal data*, so it cannot confirm a guess
about anything that the page hides. ``call_search.py`` reads the messages and lists the matches.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal
from functools import partial
from time import monotonic
from typing import Final
from unicodedata import normalize

from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables

from django_outbox.admin import lists
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.call_search import Searched, read_messages, results_page, rows_found
from django_outbox.admin.choosing import row_id
from django_outbox.admin.message_page import without_arguments
from django_outbox.admin.outboxes import in_outbox
from django_outbox.admin.payload import SHOWN, unmasked_text
from django_outbox.admin.terms import NUMBER
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.encryption.spelling import visible
from django_outbox.foundation.logs.text import shortened
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.pasted import unwrapped
from django_outbox.operations.messages.selection import Selection

#: The most messages that one request reads.
MESSAGES = 50_000
#: The most matching fields that are shown for one message, and the most characters of each.
_FIELDS: Final = 3
_LENGTH: Final = 200
_STRING: Final = r'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
#: A line of indented JSON that has a string, a number or a constant, with or without a field's name.
_FIELD: Final = re.compile(rf"^ *+((?:{_STRING}: )?+({_STRING}|[\w.+-]+)),?$", re.MULTILINE)


@sensitive_variables()
def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Search the payloads of the next messages, and list the matches."""
    __traceback_hide__ = True
    # The search box of the list of messages calls it "text".
    term = request.POST.get("term", request.POST.get("text", "")).strip()
    if not term:
        return HttpResponseRedirect(admin.list_address())
    among = admin.get_queryset(request)
    selection = Selection(before=row_id(request.POST.get("before") or 0))
    until = monotonic() + lists.SECONDS
    messages = selection.find(among=among, newest_first=True, most=MESSAGES, seconds=lists.SECONDS)
    searched = read_messages(among, messages, partial(_look_at, _Value(term)), until)
    own_page = admin.list_address("search/payloads/")
    context = {
        "title": _("Look in payloads"),
        "is_continued": bool(selection.before),
        "other_outboxes": [
            (alias, in_outbox(admin.admin_site, own_page, alias))
            for alias in listed_aliases()
            if alias != outbox_alias()
        ],
    }
    found = rows_found(among, searched)
    return results_page(admin, request, "found_payloads.html", term, searched, found, context)


class _Value:
    """The value that somebody has typed, or has pasted with quotes or spaces around it."""

    def __init__(self, typed: str) -> None:
        __traceback_hide__ = True
        self._texts = {_plain(typed), _plain(unwrapped(typed))} - {""}
        self._numbers = {Decimal(each) for each in self._texts if NUMBER.fullmatch(each)}

    def equals(self, token: str) -> bool:
        """Return whether this JSON string, number or constant is the value."""
        __traceback_hide__ = True
        if token.startswith('"'):
            return _plain(json.loads(token) if "\\" in token else token[1:-1]) in self._texts
        if token in self._texts:
            return True
        return bool(self._numbers and NUMBER.fullmatch(token)) and Decimal(token) in self._numbers


def _plain(text: str) -> str:
    """Return the text without the differences that nobody can see, such as the kind of a space."""
    __traceback_hide__ = True
    if not (text.isascii() and text.isprintable()):
        text = normalize("NFC", visible(" ".join(text.split())))
    return " ".join(text.split())


def _look_at(wanted: _Value, row: OutboxMessage, searched: Searched) -> None:
    __traceback_hide__ = True
    text = unmasked_text(row.topic, without_arguments(row))
    searched.shortened += len(text) > SHOWN
    fields = dict.fromkeys(line for line, token in _FIELD.findall(text) if wanted.equals(token))
    if shown := [shortened(each, _LENGTH) for each in list(fields)[:_FIELDS]]:
        searched.matches[row.pk] = " · ".join(shown)
