"""Find the work that an id stands for, wherever it is stored."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import Any, Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Q, QuerySet

from django_outbox.conf import has_durable_setting
from django_outbox.databases import outbox_alias, serving
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.exceptions import DeadLettersUnavailable, OutboxError
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.messages.routing import Kind
from django_outbox.models import Status, StoredDeadLetter
from django_outbox.operations.dead_letters.queues import broker_queues
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.messages.changes import Action
from django_outbox.operations.messages.pasted import unwrapped
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.task_names import is_call
from django_outbox.operations.monitoring.stats import unresolved_calls
from django_outbox.operations.selected.base import Consent, Selected
from django_outbox.operations.selected.letters import SelectedLetters

_SHORT_ID: Final = re.compile(r"(?:-?[0-9a-f]){8,31}-?")


def short_id_in(text: str) -> str:
    """Return the start or the end of an id, as lists show it, or "" if the text is something else."""
    part = unwrapped(text).strip("…").lower()
    return part if _SHORT_ID.fullmatch(part) else ""


def ids_like(part: str, rows: QuerySet[Any]) -> set[UUID]:
    """Return ids of these rows that begin or end with ``part``, enough to tell one from several."""
    if not uses_sql(connections[rows.db]):  # MongoDB's backend cannot match a part of a UUID.
        ids = rows.order_by().values_list("message_id", flat=True).iterator()
        return {it for it in ids if str(it).startswith(part) or str(it).endswith(part)}
    found = rows.filter(Q(message_id__endswith=part) | Q(message_id__startswith=part))
    return set(found.order_by().values_list("message_id", flat=True).distinct()[:2])


def full_id(given: UUID | str) -> UUID:
    """Return the id itself, or the only id in any outbox that a short id stands for.

    :raises OutboxError: If the text is not an id, or if no message or several have this short id.
    """
    with suppress(ValueError):
        return UUID(unwrapped(str(given)))
    part = short_id_in(str(given))
    if not part:
        raise OutboxError("A message id is a UUID, or its first or last eight characters.")
    found = _in_databases(part) or _on_brokers(part)
    if not found:
        raise OutboxError(f"No message has an id that begins or ends with {part}.")
    if len(found) > 1:
        some = " and ".join(sorted(map(str, found))[:2])
        raise OutboxError(f"{part} is the short id of several messages, such as {some}. Give one.")
    return found.pop()


def _in_databases(part: str) -> set[UUID]:
    found = set[UUID]()
    for alias in listed_aliases() or [""]:
        with serving(alias) if alias else nullcontext():
            found |= ids_like(part, every_message())
            if has_table(StoredDeadLetter, outbox_alias()):
                found |= ids_like(part, StoredDeadLetter.objects.using(outbox_alias()))
    if not found:
        for calls in unresolved_calls():
            found |= ids_like(part, calls)
    return found


def _on_brokers(part: str) -> set[UUID]:
    if not broker_queues():
        return set()
    stores = AllDeadLetters()
    found = set[UUID]()
    for queue in filter(stores.is_on_broker, stores.queues()):
        ids = (each.id for each in stores.store_of(queue).find(queue, Selection()).letters)
        found.update(it for it in ids if str(it).startswith(part) or str(it).endswith(part))
    return found


def with_calls_of_tasks(ids: Iterable[UUID]) -> tuple[UUID, ...]:
    """Replace each id that Celery has given to a durable task with the message ids of its calls."""
    found = {each: [each] for each in ids}
    if found and has_durable_setting():
        with suppress(DatabaseError):  # A broker's dead letters need no database.
            known = every_message().filter(message_id__in=list(found))
            for unknown in set(found).difference(known.values_list("message_id", flat=True)):
                search = Selection(correlation_id=str(unknown)).search(Q(kind=Kind.DURABLE_TASK))
                keys = [match.id for batch in search.batches() for match in batch.matches]
                calls = every_message().filter(id__in=keys).order_by("id")
                found[unknown] = list(calls.values_list("message_id", flat=True)) or [unknown]
    return tuple(each for own in found.values() for each in own)


def unmatched_among(ids: Iterable[UUID], selected: Iterable[Selected]) -> list[UUID]:
    """Return the ids that are in none of the selections, or none if a broker cannot be read."""
    missing = list(dict.fromkeys(ids))
    for each in selected:
        if not missing:
            break
        try:
            found = each.message_ids()
        except DeadLettersUnavailable:
            return []
        missing = [it for it in missing if it not in found]
    return missing


def letters_named(action: Action, selection: Selection) -> list[SelectedLetters]:
    """Select the dead letters from brokers that have the selection's ids, in the table and on the brokers.

    A broker is read only if one of the messages can have reached it.
    """
    # A dead letter knows neither its aggregate and correlation id, nor when it was enqueued.
    own = Selection(
        statuses=selection.statuses,
        message_ids=selection.message_ids,
        topics=selection.topics,
        tasks=selection.tasks,
        error=selection.error,
    )
    if not (selection.message_ids and Status.DEAD in selection.statuses and own == selection):
        return []
    named = every_message().filter(message_id__in=selection.message_ids)
    stay_here = named.filter(is_call() | ~Q(status=Status.PUBLISHED))
    may_have_left = set(selection.message_ids) - set(stay_here.values_list("message_id", flat=True))
    if confined_tenant() is not None and len(named.values_list("id")) < len(
        set(selection.message_ids)
    ):
        may_have_left = set()  # On a broker, an id that is not stored here may be another tenant's.
    stores = AllDeadLetters(
        needs_database=True, with_brokers=bool(may_have_left and broker_queues())
    )
    consent = Consent.implied_by(selection)
    return SelectedLetters.in_each(action, stores, stores.of_brokers(), selection, consent)
