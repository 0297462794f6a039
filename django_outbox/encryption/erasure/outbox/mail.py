"""Erase the stored e-mail to a person, whose addresses are in their encrypted fields and events."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import transaction

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.encryption.erasure.columns import texts_of
from django_outbox.encryption.erasure.places import Erasure, Person, found_addresses
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.keys.persons import active_tenant, in_chunks
from django_outbox.foundation.orm.tables import database_identity, has_table
from django_outbox.mail.recipients import find_mail, is_to
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage
from django_outbox.producer.erased_mail import erase_mail, is_marked
from django_outbox.producer.placement import using_outbox
from django_outbox.tenants import TENANT_HEADER, current_tenant

#: A value that is only an address. One in the middle of a note may be somebody else's.
_ADDRESS = re.compile(r"[^\s@]+@[^\s@]+|[^<>@\n]*<[^\s@]+@[^\s@]+>")


class Mail:
    """Clears the mail to a person. It must run while their other values are readable."""

    def __init__(self, texts_in_events: Callable[[Person], Iterable[str]]) -> None:
        self._texts_in_events = texts_in_events

    def erase(self, person: Person, report: Erasure) -> None:
        """Clear the person's finished and dead mail, and mark the waiting mail."""
        __traceback_hide__ = True
        if person.tenant != active_tenant():
            return
        texts = {*texts_of(person), *self._texts_in_events(person)}
        addresses = found_addresses.get({}).setdefault((person.tenant, person.subject), set())
        addresses.update(text.strip() for text in texts if _ADDRESS.fullmatch(text.strip()))
        aliases = [it for it in listed_aliases() or [outbox_alias()] if _has_mail(it)]
        for alias in aliases if addresses else ():
            ids = _ids_of_mail(addresses, alias)
            if not ids:
                continue
            report.erased["mail"] = report.erased.get("mail", 0) + len(ids)
            if report.dry_run:
                continue
            if database_identity(alias) == database_identity(person.using):
                _erase(ids, person.using)
            else:  # The erasure may still be refused or rolled back.
                transaction.on_commit(partial(_erase, ids, alias), using=person.using)

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return nothing, because a mail may also be about its other recipients."""
        return {}


def _has_mail(alias: str) -> bool:
    rows = OutboxMessage.objects.using(alias).filter(kind=Kind.MAIL)
    return has_table(OutboxMessage, alias) and rows.exists()


def _ids_of_mail(addresses: set[str], alias: str) -> list[int]:
    __traceback_hide__ = True
    unsearched = OutboxMessage.objects.using(alias).filter(kind=Kind.MAIL).exclude(is_marked())
    ids = set()
    # If the index cannot answer, the erasure must not wait for its repair.
    with suppress(SearchRefused), using_outbox(alias):
        ids = {pk for each in addresses for pk in find_mail(each).values_list("pk", flat=True)}
        # Mail has no tag if the project has no keyring "index", or if its recipient was forgotten.
        unsearched = unsearched.filter(index_tag="")
    for part in in_chunks(unsearched.values_list("pk", flat=True)):
        for row in unsearched.filter(pk__in=part).iterator(chunk_size=20):
            if row.headers.get(TENANT_HEADER) == current_tenant() and is_to(row, addresses):
                ids.add(row.pk)
    return sorted(ids)


def _erase(ids: list[int], alias: str) -> None:
    with database_for(alias).atomic():
        for part in in_chunks(ids):
            erase_mail(OutboxMessage.objects.using(alias).filter(pk__in=part))
