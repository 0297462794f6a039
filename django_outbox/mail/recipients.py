"""Find mail by the address of a recipient, through blind index tags that are stored in the mail's row.

The column ``index_tag`` holds one tag. If a mail has several recipients, the column holds only a marker
with the id of the index key, and the hashes are in a header. This is a stored format.

``outbox_reencrypt --index`` renews only existing tags, because it would otherwise undo
``forget_recipient()``.

A table of tags would need another insert, and its own pruning. The cost of the header is that a
search reads all mails with several recipients.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from email.utils import parseaddr
from typing import Any, Final
from uuid import UUID

from django.apps import apps
from django.db.models import Q, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Contains

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.encryption import normalisers
from django_outbox.encryption.conf import INDEX, encryption_settings, is_index_left_out, keyring
from django_outbox.encryption.exceptions import EncryptionError, KeyDestroyed, UnknownKey
from django_outbox.encryption.indexing.stored_tags import refuse_unusable_in
from django_outbox.encryption.keys.fingerprints import (
    known_fingerprints,
    verify_for_searching,
    verify_for_writing,
)
from django_outbox.encryption.keys.keyrings import Key, blind_tag
from django_outbox.encryption.keys.persons import is_erasing
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages import Message
from django_outbox.messages.routing import RECIPIENTS_HEADER
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet
from django_outbox.producer.erased_mail import erase_mail
from django_outbox.producer.packed import read_document
from django_outbox.producer.placement import using_outbox
from django_outbox.tenants import TENANT_HEADER, current_tenant

#: Events have another context, so that equal tags do not link a mail to the events about its recipient.
_CONTEXT: Final = "django_outbox.mail.recipient"
_SEVERAL: Final = "several"
#: The characters of a domain that Python's IDNA codec changes, although that gives another domain.
_DEVIATIONS: Final = frozenset("\xdf\u03c2\u200c\u200d")


def find_mail(address: str) -> OutboxMessageQuerySet:
    """Return the stored mails to this address, newest first, whatever their status is.

    Only the mail of the active tenant is found. The address is not sent to the database.

    :param address: A complete address from ``to``, ``cc`` or ``bcc``. Letter case and a display name
        are ignored.
    :returns: A queryset of ``OutboxMessage``. It is empty if the project has no keyring ``index``.
    :raises EncryptionError: If the keyring ``index`` cannot be loaded, has the wrong key, or lacks
        a key that stored messages use.
    """
    __traceback_hide__ = True
    rows = OutboxMessage.objects.using(outbox_alias())
    tags = tags_to_find(address, rows.db)
    if tags:
        refuse_unusable_in(rows, "index_tag")
    found = rows.filter(has_recipient(tags)).order_by("-id")
    if configured() is None:
        return found
    # MongoDB cannot filter by the value of a header.
    tenant = current_tenant()
    headers = found.values_list("pk", "headers")
    return found.filter(pk__in=[pk for pk, each in headers if each.get(TENANT_HEADER) == tenant])


def forget_recipient(address: str) -> int:
    """Remove an address from the blind index of the stored mail, so that no search finds its mail.

    The mails themselves stay until they are pruned, and a waiting mail is still sent. Mail that is
    stored later can be found again, so call this function after you have sent the last one. It joins
    an open transaction, and changes only the mail of the active tenant. It covers all of
    ``OUTBOX["DATABASES"]``.

    In a receiver of an erasure's signals, it also clears the mail, as ``erase()`` does for the addresses
    that it knows.

    :param address: The address, as for ``find_mail()``.
    :returns: The number of mails that could be found by this address.
    :raises EncryptionError: If the keyring ``index`` cannot be loaded or has the wrong key.
    """
    __traceback_hide__ = True
    count = 0
    for alias in listed_aliases() or [outbox_alias()]:
        with using_outbox(alias):
            count += _forget(address)
    return count


def _forget(address: str) -> int:
    __traceback_hide__ = True
    rows = OutboxMessage.objects.using(outbox_alias())
    # The ids are read first, so that MySQL locks no other rows.
    ids = sorted(find_mail(address).values_list("pk", flat=True))
    tags = set(tags_to_find(address, rows.db))
    with database_for(rows.db).atomic():
        for pk in ids:
            if is_erasing.get():
                erase_mail(rows.filter(pk=pk))
            else:
                _remove_tags(rows.filter(pk=pk), tags)
    return len(ids)


def is_indexed() -> bool:
    """Return whether mail gets the tags of its recipients, which requires the keyring ``index``."""
    return _is_index_configured() and not is_index_left_out()


def _is_index_configured() -> bool:
    return (
        apps.is_installed("django_outbox.encryption") and INDEX in encryption_settings().providers
    )


def _may_have_tags(using: str) -> bool:
    """Return whether stored mail may have tags, even if this process lacks the keyring's variable.

    Such a process must raise an error instead of finding or forgetting nothing.
    """
    if is_indexed():
        return True
    return _is_index_configured() and any(ring == INDEX for ring, _ in known_fingerprints(using))


def tags_to_store(addresses: Iterable[str], using: str) -> set[str]:
    """Return the tags for a new mail to these addresses, computed with the primary index key."""
    __traceback_hide__ = True
    return _tags([verify_for_writing(keyring(INDEX), using)], addresses) if is_indexed() else set()


def tags_to_find(address: str, using: str) -> list[str]:
    """Return the address's tag for each index key that is in use."""
    __traceback_hide__ = True
    keys = verify_for_searching(keyring(INDEX), using) if _may_have_tags(using) else ()
    tags = _tags(keys, [address])
    # Older mail has the tag of the looser spelling, which can also be another person's address.
    loose_tags = _tags(keys, [address], normalised) - tags
    if loose_tags and _has_mail(address, loose_tags, using):
        tags |= loose_tags
    return sorted(tags)


def _has_mail(address: str, tags: set[str], using: str) -> bool:
    """Return whether a mail with one of these tags is to this address."""
    __traceback_hide__ = True
    rows = OutboxMessage.objects.using(using).filter(has_recipient(tags))
    return any(is_to(row, [address]) for row in rows.iterator())


def is_to(row: OutboxMessage, addresses: Iterable[str]) -> bool:
    """Decrypt a stored mail, and return whether it is to one of these addresses. Unreadable mail is not."""
    __traceback_hide__ = True
    message = Message(id=row.message_id, topic=row.topic, body=json.dumps(row.payload))
    with suppress(EncryptionError, KeyError):
        recipients = set(map(_indexed, read_document(message)["recipients"]))
        return not recipients.isdisjoint(map(_indexed, addresses))
    return False


def stored_form(tags: Collection[str]) -> tuple[str, dict[str, str]]:
    """Return the value of ``index_tag`` and the headers that hold these tags, which are of one key."""
    if len(tags) <= 1:
        return "".join(tags), {}
    hashes = " ".join(sorted(tag.partition(":")[2] for tag in tags))
    return marker_of(min(tags)), {RECIPIENTS_HEADER: hashes}


def marker_of(tag: str) -> str:
    """Return the ``index_tag`` of the mails that have several tags of the same key as ``tag``."""
    return f"{tag.partition(':')[0]}:{_SEVERAL}"


def has_recipient(tags: Iterable[str]) -> Q:
    """Return the condition for the mails that have one of these tags."""
    condition = Q(pk__in=[])
    for tag in tags:
        is_listed = Q(Contains(Cast("headers", TextField()), tag.partition(":")[2]))
        condition |= Q(index_tag=tag) | (Q(index_tag=marker_of(tag)) & is_listed)
    return condition


def take_tags(message_id: UUID, addresses: Iterable[str], using: str) -> list[str]:
    """Remove the tags of these recipients from a mail, and return the addresses that had one.

    A transaction must be open.
    """
    __traceback_hide__ = True
    tags = {address: set(tags_to_find(address, using)) for address in addresses}
    row = OutboxMessage.objects.using(using).filter(message_id=message_id)
    removed = _remove_tags(row, set().union(*tags.values()))
    return [address for address in tags if tags[address] & removed]


def retag(message: OutboxMessage, recipients: Iterable[str], using: str) -> str:
    """Compute the tags of a locked mail with the primary index key, and return its new ``index_tag``.

    A forgotten recipient gets no tag. If the old key is gone, it is unknown who was forgotten, so
    nobody gets one.
    """
    __traceback_hide__ = True
    old = _stored_tags(message.index_tag, message.headers)
    kept = []
    with suppress(UnknownKey, KeyDestroyed):
        key = keyring(INDEX).opening(message.index_tag.partition(":")[0])
        kept = [
            address
            for address in recipients
            if _tags([key], [address]) & old or _tags([key], [address], normalised) & old
        ]
    row = OutboxMessage.objects.using(using).filter(pk=message.pk)
    return _write_tags(row, message.headers, tags_to_store(kept, using))


def _remove_tags(row: OutboxMessageQuerySet, tags: set[str]) -> set[str]:
    """Lock a mail and remove these tags from it. Return the tags that it had among them."""
    for index_tag, headers in row.select_for_update().values_list("index_tag", "headers"):
        stored = _stored_tags(index_tag, headers)
        if stored & tags:
            _write_tags(row, headers, stored - tags)
        return stored & tags
    return set()


def _stored_tags(index_tag: str, headers: dict[str, Any]) -> set[str]:
    kid, _, rest = index_tag.partition(":")
    hashes = headers.get(RECIPIENTS_HEADER, "") if rest == _SEVERAL else rest
    return {f"{kid}:{each}" for each in hashes.split()}


def _write_tags(row: OutboxMessageQuerySet, headers: dict[str, Any], tags: set[str]) -> str:
    index_tag, added = stored_form(tags)
    others = {name: value for name, value in headers.items() if name != RECIPIENTS_HEADER}
    row.update(index_tag=index_tag, headers=others | added)
    return index_tag


def _tags(
    keys: Iterable[Key], addresses: Iterable[str], spelling: Callable[[str], str] | None = None
) -> set[str]:
    __traceback_hide__ = True
    texts = set(filter(None, map(spelling or _indexed, addresses)))
    return {f"{key.kid}:{blind_tag(key.secret, _CONTEXT, each)}" for key in keys for each in texts}


def _indexed(address: str) -> str:
    """Return the address like ``normalised()``, but without replacing any letter by another."""
    __traceback_hide__ = True
    name, at, domain = normalisers.email(_bare(address)).rpartition("@")
    return name + at + ".".join(map(_in_ascii, domain.split(".")))


def _in_ascii(label: str) -> str:
    __traceback_hide__ = True
    if not _DEVIATIONS.isdisjoint(label):
        return f"xn--{label.encode('punycode').decode()}"
    with suppress(UnicodeError):
        return label.encode("idna").decode()
    return label


def normalised(address: str) -> str:
    """Return the address without its display name, in lowercase and with its domain in ASCII."""
    __traceback_hide__ = True
    name, at, domain = normalisers.email_1(_bare(address)).rpartition("@")
    with suppress(UnicodeError):
        domain = domain.encode("idna").decode()
    return name + at + domain


def _bare(address: str) -> str:
    __traceback_hide__ = True
    text = address.encode(errors="replace").decode().strip()
    # The parser refuses a display name with an unquoted comma, which some mail services accept.
    return parseaddr(text[max(text.rfind("<"), 0) :])[1] or text
