"""The ``pre_save`` receivers that let ``loaddata`` restore a dump of this app's tables."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from django.db import IntegrityError, connections, transaction
from django.db.models import Q
from django.db.models.expressions import RawSQL

from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import store_after_migrate
from django_outbox.deliveries.renames import ConsumerMayBeRenamed
from django_outbox.models import Destination, DestinationKind, OutboxMessage


def make_room(*, instance: Destination, raw: bool, using: str, **kwargs: Any) -> None:
    """Let ``loaddata`` replace the rows that ``migrate`` has created, whose ids may differ from the dump's.

    The dump's ids are kept, because its deliveries refer to them and they identify webhook endpoints.
    """
    if not raw:
        return
    same_id, same_name = Q(pk=instance.pk), Q(kind=instance.kind, name=instance.name)
    replaced = list(Destination.objects.using(using).filter(same_id ^ same_name))
    for other in replaced:
        if other.deliveries.exists():
            raise IntegrityError(
                f"The {instance} would replace the {other} (id {other.pk}), which has deliveries. Load"
                " the dump into a newly migrated database, before you start relays and workers."
            )
        other.delete()
    if instance.kind == DestinationKind.CONSUMER or replaced:
        # The code may have consumers and patterns that the dump lacks.
        transaction.on_commit(partial(_store_missing, using), using=using)


def _store_missing(alias: str) -> None:
    with suppress(
        ConsumerMayBeRenamed
    ):  # The dump is loaded. Workers refuse to start, and say why.
        store_after_migrate(using=alias)


def keep_null_payload(*, instance: OutboxMessage, raw: bool, using: str, **kwargs: Any) -> None:
    """Store a payload of None as JSON's null. Django would write SQL's NULL, which the column refuses."""
    if raw and instance.payload is None and uses_sql(connections[using]):
        instance.payload = RawSQL("'null'", ())
