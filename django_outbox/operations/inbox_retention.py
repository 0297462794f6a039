"""Find out which inbox rows must stay, because their message can still be replayed or requeued."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.encryption.scanning.locations import has_table, is_configured
from django_outbox.models import OutboxMessage
from django_outbox.tenants import current_tenant


def outboxes_of_inbox(alias: str) -> tuple[str, ...]:
    """Return the databases whose outbox may have the messages of the inbox in this database."""
    listed = () if current_tenant() is not None else outbox_settings().databases
    # A listed database has its own consumers, and should not depend on the others being up.
    is_alone = alias in listed and all(each.database != alias for each in all_consumers())
    aliases = {alias} if is_alone else {outbox_alias(), *listed}
    return tuple(
        each for each in sorted(aliases) if is_configured(each) and has_table(OutboxMessage, each)
    )


def still_stored(message_ids: Collection[UUID], outboxes: Iterable[str]) -> set[UUID]:
    """Return those of the message ids that one of these outboxes has."""
    rows = OutboxMessage.objects.filter(message_id__in=message_ids).order_by()
    ids = rows.values_list("message_id", flat=True)
    return {each for alias in outboxes for each in ids.using(alias)}
