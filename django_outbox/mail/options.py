"""Find the attributes of a mail that its real backend may read, such as ``tags`` or ``template_id``.

An *option* is an attribute that the backend is known to read. A mail is refused if one of its options cannot
be stored, because it would be sent differently. Any other attribute is kept if it can be stored.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, time
from functools import cache
from inspect import getattr_static, isfunction, unwrap
from typing import Any, Final

from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.utils import timezone
from django.utils.functional import Promise

from django_outbox.exceptions import OutboxError
from django_outbox.mail.values import packed, text_of

#: A test compares these with the attributes that Anymail reads.
ANYMAIL_OPTIONS: Final = frozenset(
    {"envelope_sender", "esp_extra", "metadata", "send_at", "tags", "template_id"}
    | {"merge_data", "merge_global_data", "merge_headers", "merge_metadata"}
    | {"track_clicks", "track_opens"}
)
#: The attributes of an ``EmailMessage`` that are stored as fields of their own, or not at all.
_STANDARD: Final = frozenset(
    {"to", "cc", "bcc", "reply_to", "subject", "body", "from_email", "extra_headers"}
    | {"attachments", "alternatives", "connection"}
)
_MISSING: Final = object()


class UnstorableOption(OutboxError, TypeError):
    """A mail has an option that its real backend reads, but that cannot be stored. Nothing was stored."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)

    def __str__(self) -> str:
        return (
            f"The option {self.args[0]!r} of the e-mail cannot be stored in the outbox, because"
            f" {self.args[1]}. Convert the value to strings, numbers, lists and dicts."
        )


def packed_attributes(message: EmailMessage, backend: type | None) -> dict[str, Any]:
    """Return the message's non-standard attributes in a form that JSON can hold.

    ``backend`` is the class of the real backend, or None if that is unknown.

    :raises UnstorableOption: If the backend reads an attribute that cannot be stored.
    """
    __traceback_hide__ = True
    packages = [each.__module__.partition(".")[0] for each in getattr(backend, "__mro__", [object])]
    declared = frozenset(getattr(backend, "message_options", ()))
    # Any backend but Django's own may pass the mail on to Anymail.
    options = frozenset() if packages[0] == "django" else ANYMAIL_OPTIONS | declared
    names = _names(message, with_properties=packages[0] not in ("django", "anymail"))
    if packages[0] not in ("django", "anymail"):
        options |= names & _probed_names(backend)
    found = {}
    for name in sorted((names | ANYMAIL_OPTIONS | options) - _STANDARD):
        if name not in options:
            with suppress(Exception):  # A property can raise anything.
                found[name] = packed(getattr(message, name))
        elif not _is_unset(value := getattr(message, name, _MISSING)):
            value = _as_anymail_reads(name, value) if "anymail" in packages else value
            try:
                found[name] = packed(value)
            except TypeError as error:
                raise UnstorableOption(name, str(error)) from None
            except RecursionError:
                raise UnstorableOption(name, "it is nested too deeply") from None
    return found


def _names(message: EmailMessage, *, with_properties: bool) -> set[str]:
    """Return the public attributes that the instance or a subclass has added or changed.

    Properties are optional, because they run code that sending the mail might not run.
    """
    names = set(vars(message))
    for name in set(dir(type(message))) - names:
        defined = getattr_static(message, name)
        if defined is getattr_static(EmailMultiAlternatives, name, _MISSING):
            continue
        is_computed = hasattr(type(defined), "__get__")
        if not is_computed or (with_properties and not callable(defined)):
            names.add(name)
    return {name for name in names if not name.startswith("_")}


@cache
def _probed_names(backend: type | None) -> frozenset[str]:
    """Return the texts in the backend's methods that call ``hasattr()`` or ``getattr()``.

    An ordinary mail lacks a backend's options, so the backend has to ask for them by name.
    """
    names: set[str] = set()
    for base in getattr(backend, "__mro__", ()):
        if base.__module__.partition(".")[0] != "django":
            for method in filter(isfunction, vars(base).values()):
                code = unwrap(method).__code__
                if {"hasattr", "getattr"}.intersection(code.co_names):
                    names.update(text for text in code.co_consts if isinstance(text, str))
    return frozenset(names)


def _is_unset(value: object) -> bool:
    """Return whether an option is missing, or has the class with which Anymail marks it as not set."""
    return value is _MISSING or value is getattr(
        sys.modules.get("anymail.utils"), "UNSET", _MISSING
    )


def _as_anymail_reads(name: str, value: Any) -> Any:
    """Convert an option as Anymail would convert it now. The relay may have another time zone."""
    __traceback_hide__ = True
    if name == "send_at" and isinstance(value, date):
        moment = value if isinstance(value, datetime) else datetime.combine(value, time())
        return timezone.make_aware(moment) if timezone.is_naive(moment) else moment
    if name == "tags" and isinstance(value, Iterable) and not isinstance(value, str | Promise):
        return list(value)
    if name == "envelope_sender" and value is not None:
        return text_of(value)
    return value
