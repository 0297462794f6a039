"""Warn that running a call again may not run the body of its chord, which keeps its id and its results."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_outbox.durable.operations.reading import read_call
from django_outbox.durable.steps import leads_to_chord
from django_outbox.messages.routing import DURABLE_TASKS
from django_outbox.models import Delivery, Status
from django_outbox.operations.messages.changes import id_chunks
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.selection import every_message


def chord_text(number: int) -> str:
    """Return the warning about so many calls that lead to the body of a chord."""
    text = _(
        "Calls in or before the header of a chord: at least %d. If that chord has already failed or"
        " finished, Celery may not run its body, even if these calls succeed. It may also use their"
        " earlier results. Check the body afterwards. If it has not run, call it yourself or start a"
        " new chord."
    )
    return text % number


def chord_warnings(rows: QuerySet[Delivery], *, max_chunks: int | None = None) -> Iterator[str]:
    """Yield the warning for a requeue or a restore. A web request limits its reading with ``max_chunks``."""
    ended = (Status.DEAD, Status.DISCARDED)
    number = 0
    calls = rows.filter(topic__startswith=f"{DURABLE_TASKS}.", status__in=ended)
    for ids in islice(id_chunks(calls), max_chunks):
        own = (
            Delivery.objects.using(rows.db).filter(id__in=ids).values_list("message_id", flat=True)
        )
        for part in in_parts(every_message().filter(message_id__in=list(own))):
            number += sum(
                read_call(each, lambda call: leads_to_chord(call.json_body()), False)
                for each in part
            )
    if number:
        yield chord_text(number)
