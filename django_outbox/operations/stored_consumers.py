"""Compare the consumers stored for the database transport with the code, and add or remove some."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from django.db.models import QuerySet
from django.utils.translation import ngettext

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import MAX_NAME, Consumer, all_consumers, with_reactions
from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.destinations import routed_consumers, store_destinations
from django_outbox.deliveries.renames import common_patterns, declared_patterns, not_covered
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.logs.names import with_kind
from django_outbox.models import Delivery, DeliveryQuerySet, Destination, DestinationKind, Status
from django_outbox.operations.messages.changes import id_chunks
from django_outbox.operations.messages.deliveries import operable_destinations
from django_outbox.operations.messages.forgotten import bypassed_discards

_FINISHED = (Status.DONE, Status.DISCARDED)
#: The number of ids that one query reads for a merge or a removal.
_READ_AHEAD = 100_000


class RemovalRefused(OutboxError):
    """A stored consumer or one of its patterns was not removed. The message says why."""


@dataclass(frozen=True, slots=True)
class Stored:
    """A consumer or publisher from the ``Destination`` table, and whether the project still uses
    it.
    """

    destination: Destination
    is_in_use: bool
    """Whether the project still uses the destination.

    A consumer must be declared in code and use the database transport. A publisher must be named in
    a route. For unhandled events, the durable inbox must read their queue.
    """
    undeclared_patterns: tuple[str, ...]
    """The topic patterns that are stored in the database but that the code no longer declares."""

    @property
    def deliveries(self) -> DeliveryQuerySet:
        """Return the destination's deliveries."""
        return Delivery.objects.using(self.destination._state.db).filter(
            destination=self.destination
        )

    def standing_discards(self) -> DeliveryQuerySet:
        """Return the discarded deliveries without which a replay would run their messages after all."""
        return self.deliveries.filter(bypassed_discards(self.deliveries))


def kept_text(number: int) -> str:
    """Return the explanation of why a removal keeps so many discarded deliveries."""
    text = ngettext(
        "The entry stays with %d discarded delivery, without which a replay would run its message on"
        " the new transport. Remove the entry again after that delivery has been pruned.",
        "The entry stays with %d discarded deliveries, without which a replay would run their messages"
        " on the new transport. Remove the entry again after those deliveries have been pruned.",
        number,
    )
    return text % number


def stored_destinations(using: str | None = None) -> list[Stored]:
    """Return each consumer and publisher in the ``Destination`` table, and whether it is still in
    use.
    """
    return [compared(each) for each in operable_destinations(using)]


def compared(destination: Destination) -> Stored:
    """Return a ``Stored`` that says whether the project still uses this consumer or publisher.

    It also lists the consumer's stored topic patterns that the code no longer declares.
    """
    if destination.kind == DestinationKind.PUBLISHER:
        return Stored(destination, destination.name in outbox_settings().routes.publishers, ())
    if destination.kind == DestinationKind.UNHANDLED:
        return Stored(destination, destination.name in _stored_queues(), ())
    tasks = [
        each for each in all_consumers() if each.is_celery_task
    ]  # A message can name any task.
    consumers = with_reactions([*routed_consumers(), *tasks])
    declared = next((each for each in consumers if each.name == destination.name), None)
    wanted = declared.patterns if declared else ()
    undeclared = tuple(each for each in destination.patterns if each not in wanted)
    return Stored(destination, declared is not None, undeclared)


def _stored_queues() -> set[str]:
    if not outbox_settings().celery.receive_from:
        return set()
    from django_outbox.brokers.celery.events.queues import stored_queue_names

    names = stored_queue_names()
    return {fitted(each, MAX_NAME) for each in names}


def add(consumer: Consumer, alias: str) -> None:
    """Store the consumer, even if it gains topics that a stored one has lost."""
    patterns = {consumer.name: consumer.patterns}
    store_destinations(DestinationKind.CONSUMER, patterns, using=alias, checks_renames=False)


def check_pattern_removal(stored: Stored, patterns: Sequence[str]) -> None:
    """Raise ``RemovalRefused`` unless each of these topic patterns can be removed from the consumer.

    A pattern can be removed if it is stored for the consumer and the code no longer declares it.
    """
    name, known = stored.destination.name, stored.destination.patterns
    for pattern in patterns:
        if pattern not in known:
            raise RemovalRefused(
                f"{name!r} has no stored pattern {pattern!r}. Stored: {', '.join(known) or 'none'}."
            )
        if pattern not in stored.undeclared_patterns:
            raise RemovalRefused(
                f"The code still declares {pattern!r} for {name!r}, so the next worker would store it"
                " again. Deploy code without it first."
            )


def remove_patterns(stored: Stored, patterns: Sequence[str]) -> None:
    """Remove topic patterns from a stored consumer, so that it gets no new deliveries for them.

    The deliveries that exist are not changed. The consumer keeps the topics that the code still declares,
    even if their narrower patterns have not been stored yet.

    :raises RemovalRefused: If a pattern is not stored, or the code still declares it.
    """
    check_pattern_removal(stored, patterns)
    database = database_for(stored.deliveries.db)
    rows = Destination.objects.using(database.alias).filter(pk=stored.destination.pk)
    declared = declared_patterns(stored.destination.name) if stored.is_in_use else ()
    needed = common_patterns(patterns, declared)

    def update() -> None:
        with database.transaction():
            # A newer worker may have added a pattern since the destination was read.
            for current in rows.select_for_update():
                rest = [each for each in current.patterns if each not in patterns]
                rows.update(patterns=sorted({*rest, *not_covered(needed, rest)}))

    database.retrying(update)


def check_removal(stored: Stored, *, with_deliveries: bool) -> None:
    """Raise ``RemovalRefused`` if the consumer or publisher must not be removed.

    That is the case if it is still in use. Unless ``with_deliveries`` is true, it is also the case
    if it has pending, blocked or dead deliveries.
    """
    destination = stored.destination
    if stored.is_in_use and destination.kind == DestinationKind.UNHANDLED:
        raise RemovalRefused(
            f"The durable inbox still reads the queue {destination.name!r}. To drop the events that"
            " wait for a consumer, run outbox_discard --status pending --all --consumer"
            f" {destination.kind}:{destination.name}."
        )
    if stored.is_in_use:
        raise RemovalRefused(
            f"The {with_kind(destination.kind, destination.name, quoted=True)} is still in use, so it would be stored again."
            " Remove it from the code or from OUTBOX['ROUTES'], and deploy that first."
        )
    if not with_deliveries:
        waiting, dead = stored.deliveries.open().count(), stored.deliveries.dead().count()
        if waiting or dead:
            raise RemovalRefused(
                f"The {with_kind(destination.kind, destination.name, quoted=True)} has {waiting:,} open and {dead:,} dead"
                " deliveries. Let a worker handle them first, or delete them too (--delete-deliveries)."
            )


def ids_read_ahead(rows: QuerySet[Any]) -> Iterator[Sequence[int]]:
    """Yield the ids of a consumer's rows in chunks. A row may have changed since its id was read.

    No index has these rows in the order of their ids, so each query may have to sort all that remain.
    """
    for ids in id_chunks(rows, _READ_AHEAD):
        yield from chunks(ids)


def remove(
    stored: Stored,
    *,
    with_deliveries: bool = False,
    progress: Callable[[int], object] = lambda deleted: None,
) -> int:
    """Delete a stored consumer or publisher, and return how many deliveries were deleted with it.

    Each chunk of deliveries commits by itself. If the call is interrupted, repeat it. The messages
    and the inbox are not changed. If there are ``standing_discards()``, they stay, and so does the
    entry, without any patterns.

    :param with_deliveries: Whether to delete those too, and the pending, blocked and dead deliveries,
        which are then never handled.
    :param progress: Called after each chunk with the number of deliveries deleted so far.
    :raises RemovalRefused: If the consumer or publisher is still in use, or if it has pending,
        blocked or dead deliveries and ``with_deliveries`` is false.
    """
    check_removal(stored, with_deliveries=with_deliveries)
    remove_patterns(stored, stored.undeclared_patterns)
    database, deleted = database_for(stored.deliveries.db), 0
    deletable = stored.deliveries
    if not with_deliveries:
        deletable = deletable.filter(~bypassed_discards(deletable), status__in=_FINISHED)
    for ids in ids_read_ahead(deletable):
        deleted += database.retrying(deletable.filter(id__in=ids).only("id").delete)[0]
        progress(deleted)

    def delete_the_rest() -> int:
        with database.transaction():
            # A relay takes this lock too when it creates deliveries, and creates none for a deleted
            # destination.
            rows = Destination.objects.using(database.alias).filter(pk=stored.destination.pk)
            list(rows.select_for_update())
            check_removal(stored, with_deliveries=with_deliveries)
            if not with_deliveries and stored.standing_discards().exists():
                return 0
            return rows.delete()[1].get(Delivery._meta.label, 0)

    return deleted + database.retrying(delete_the_rest)
