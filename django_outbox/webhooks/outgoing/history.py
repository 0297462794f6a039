"""List the events of one endpoint with their status, in terms that can be shown to its owner."""

from __future__ import annotations

from typing import Any, Final

from django.db import connections, models
from django.db.models import Case, F, Q, QuerySet, Value, When
from django.db.models.functions import Coalesce, Greatest
from django.utils.translation import gettext_lazy as _

from django_outbox.databases import outbox_alias
from django_outbox.models import Delivery, Status
from django_outbox.webhooks.outgoing.endpoints import refuse_other_tenant
from django_outbox.webhooks.outgoing.models import Attempt, Endpoint


class EventStatus(models.TextChoices):
    """The values of ``status`` in the rows of ``events_of()``."""

    WAITING = "waiting", _("waiting")
    RETRYING = "retrying", _("retrying")
    DELIVERED = "delivered", _("delivered")
    MISSED = "missed", _("missed")
    CANCELLED = "cancelled", _("cancelled")


_HAS_FAILED: Final = Q(status=Status.PENDING, attempts__gt=0) & ~Q(last_error="")
_STATUS: Final = Case(
    When(status=Status.DONE, then=Value(EventStatus.DELIVERED.value)),
    When(status=Status.DEAD, then=Value(EventStatus.MISSED.value)),
    When(status=Status.DISCARDED, then=Value(EventStatus.CANCELLED.value)),
    When(_HAS_FAILED, then=Value(EventStatus.RETRYING.value)),
    default=Value(EventStatus.WAITING.value),
)
# The last_error of a discarded delivery may be an operator's note.
_ERROR: Final = Case(
    When(_HAS_FAILED | Q(status=Status.DEAD), then=F("last_error")),
    default=Value(""),
    output_field=models.TextField(),
)


def events_of(endpoint: Endpoint) -> QuerySet[Any, Any]:
    """Return the events that were meant for the endpoint and are still stored, newest first.

    The result is a queryset of named tuples, which you can filter, slice and paginate. Each has
    ``message_id``, ``topic``, ``created_at``, ``status``, ``attempts``, ``error``, ``next_attempt_at`` and
    ``finished_at``. ``status`` is one of these:

    - ``waiting``: No request has failed yet.
    - ``retrying``: A request has failed, and ``next_attempt_at`` is the earliest time of the retry.
    - ``delivered``: The endpoint has answered with 2xx.
    - ``missed``: The endpoint was disabled, or all attempts have failed. Only a resend or a replay sends it.
    - ``cancelled``: The message was cancelled, or an operator has discarded its delivery.

    An event appears once a relay has published it. A delivered event may disappear after
    ``ATTEMPT_RETENTION``, or when its message is pruned.
    """
    refuse_other_tenant(endpoint)
    stored = ("message_id", "topic", "created_at", "attempts", "finished_at")
    due = Greatest("available_at", Coalesce("destination__not_before", "available_at"))
    next_attempt = Case(When(_HAS_FAILED, is_paused=False, then=due))
    # After values(), an annotation may take the name of a column. Later filters then use the annotation.
    rows = _deliveries(endpoint).order_by("-id").values(*stored)
    shown: QuerySet[Any, Any] = rows.annotate(error=_ERROR, next_attempt_at=next_attempt)
    shown = shown.annotate(status=_STATUS)
    return shown.values_list(*stored, "status", "error", "next_attempt_at", named=True)


def _deliveries(endpoint: Endpoint) -> QuerySet[Delivery]:
    """Return the endpoint's deliveries without reading those of all other destinations."""
    alias = outbox_alias()
    own = Delivery.objects.using(alias).filter(destination_id=endpoint.pk)
    if not connections[alias].features.supports_partial_indexes:
        return own
    # Each status has its own partial index. An index of the done deliveries would slow down every consumer, so
    # they are found through the attempt log.
    attempted = Attempt.objects.using(alias).filter(endpoint_id=endpoint.pk).values("message_id")
    others = (own.filter(status=each).values("id") for each in Status if each != Status.DONE)
    ids = own.filter(message_id__in=attempted).values("id").union(*others)
    return Delivery.objects.using(alias).filter(id__in=ids)
