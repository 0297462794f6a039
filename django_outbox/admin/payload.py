"""Render a payload as indented JSON, with its personal fields masked or, on request, decrypted.

A field is personal if it is encrypted, or if the schema of any version of the topic marks it as
personal. If a field cannot be decrypted, the reason is shown in its place, and the other fields are
still shown.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any
from uuid import UUID, uuid4

from django.core.serializers.json import DjangoJSONEncoder
from django.utils.html import escape, format_html
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _

from django_outbox.encryption.conf import keyring_if_configured
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, member_kid
from django_outbox.encryption.masking import MASK
from django_outbox.encryption.subjects import Erased
from django_outbox.event_types.sealing import decrypt_fields, find_personal_fields
from django_outbox.event_types.sensitive_fields import Member

#: The maximum number of characters shown. A payload of a megabyte would freeze the browser.
SHOWN = 100_000


def masked_html(topic: str, payload: Any) -> SafeString:
    """Return the payload as HTML, with its personal fields masked."""
    return _rendered(topic, payload, _masked)


def revealed_html(topic: str, payload: Any, event_id: UUID | str, source: str = "") -> SafeString:
    """Return the payload as HTML, with its personal fields decrypted.

    ``topic`` and ``event_id`` must be those with which the fields were encrypted. ``source``
    names the sender of a received event. A field that cannot be decrypted is shown masked, with the
    reason. The caller must check the user's permission and must not let the result be cached.
    """
    return _rendered(topic, payload, partial(_opened, topic, event_id, source))


def has_personal(topic: str, payload: Any) -> bool:
    """Return whether the payload contains any personal field."""
    return bool(find_personal_fields(topic, [payload]))


def pretty(value: Any) -> str:
    """Return the value as indented JSON, truncated after ``SHOWN`` characters."""
    text = json.dumps(value, indent=2, ensure_ascii=False, cls=DjangoJSONEncoder)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}\n…"


def unmasked_text(topic: str, payload: Any) -> str:
    """Return the text of ``masked_html()``, with a value that nobody can guess for each masked field."""
    __traceback_hide__ = True
    return _with_placeholders(topic, payload, lambda member: SafeString())[0]


def _with_placeholders(
    topic: str, payload: Any, show: Callable[[Member], SafeString]
) -> tuple[str, str, list[SafeString]]:
    """Return the JSON with ``nonce:index`` for each personal field, the nonce, and those fields' HTML."""
    __traceback_hide__ = True
    nonce = uuid4().hex  # It is random, so a payload cannot contain a placeholder.
    holder = [deepcopy(payload)]
    shown: list[SafeString] = []
    for member in find_personal_fields(topic, holder):
        shown.append(show(member))
        member.replace(f"{nonce}:{len(shown) - 1}")
    return pretty(holder[0]), nonce, shown


def _rendered(topic: str, payload: Any, show: Callable[[Member], SafeString]) -> SafeString:
    __traceback_hide__ = True
    text, nonce, shown = _with_placeholders(topic, payload, show)
    stand_in = re.compile(rf"&quot;{nonce}:(\d+)&quot;")
    # The text is escaped, and the replacements come from format_html.
    return mark_safe(stand_in.sub(lambda found: shown[int(found[1])], escape(text)))  # noqa: S308


def _masked(member: Member) -> SafeString:
    if not is_wrapper(member.value):
        return format_html('<span class="outbox-masked">{}</span>', MASK)
    try:
        about = _("encrypted with the key %(kid)s") % {"kid": member_kid(member.value[WRAPPER])}
    except EncryptionError:
        about = _("encrypted, but the ciphertext is corrupt")
    return format_html(
        '<span class="outbox-masked">{} <span class="outbox-note">{}</span></span>', MASK, about
    )


def _opened(topic: str, event_id: UUID | str, source: str, member: Member) -> SafeString:
    __traceback_hide__ = True
    if is_wrapper(member.value):
        token = member.value[WRAPPER]
        try:
            if not decrypt_fields([member], keyring_if_configured(), topic, event_id, source):
                problem = _("This project does not have the key %(kid)s of %(source)s.")
                return _unreadable(problem % {"kid": member_kid(token), "source": source})
        except EncryptionError as error:
            # The error is safe to show: it names paths and keys, but never values.
            return _unreadable(str(error))
    if isinstance(member.value, Erased):
        return format_html('<span class="outbox-masked">{}</span>', _("(erased)"))
    return format_html('<mark class="outbox-revealed">{}</mark>', pretty(member.value))


def _unreadable(reason: str) -> SafeString:
    return format_html(
        '<span class="outbox-masked">{} <strong class="outbox-unreadable">{}</strong></span>',
        MASK,
        reason,
    )
