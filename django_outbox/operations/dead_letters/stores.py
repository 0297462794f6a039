"""All dead letters of this service, whether they are in its database or on its brokers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from django_outbox.conf import outbox_settings
from django_outbox.databases import is_secondary, outbox_alias
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.exceptions import DeadLettersUnavailable, OutboxError
from django_outbox.models import Destination, DestinationKind
from django_outbox.operations.dead_letters.actions import SearchableStore
from django_outbox.operations.dead_letters.brokers import REACH, BrokerQueues, dead_letters
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.queues import ON_BROKER, keeps_in_table, uses_table
from django_outbox.operations.dead_letters.table import DeadLetterTable, has_dead_letters
from django_outbox.publishers.registry import all_brokers


def _has_rows_left() -> bool:
    """Return whether the table still has dead letters from before ``DEAD_LETTERS_IN`` was changed."""
    with suppress(Exception):  # The database may be down, or the project may have none.
        return has_dead_letters(outbox_alias())
    return False


def _has_forwarded() -> bool:
    """Return whether a publisher has had deliveries, as it does for a while after its route has changed."""
    destinations = Destination.objects.using(outbox_alias())
    with suppress(Exception):  # As above.
        return destinations.filter(kind=DestinationKind.PUBLISHER).exists()
    return False


class AllDeadLetters:
    """Gives the commands and the admin access to all dead letters, in the database and on brokers.

    Create one for each command or request.

    :param needs_database: If true, always look for dead letters in the database. By default it is
        needed only if the settings store dead letters there, so that a project that uses only brokers
        can reach its dead letters while its database is down.
    :param is_bounded: If true, read only the first messages of each broker queue, so that a web
        request stays short.
    :param with_brokers: If false, leave out the brokers' queues, which hold messages of all tenants.
    :raises ImproperlyConfiguredOutbox: If the broker settings are invalid.
    """

    def __init__(
        self, *, needs_database: bool = False, is_bounded: bool = False, with_brokers: bool = True
    ) -> None:
        with_brokers &= not is_secondary(outbox_alias())  # The main outbox covers them.
        delivers = uses_deliveries(outbox_settings())
        self._tables: list[SearchableStore] = []
        self.deliveries = DeadDeliveries(outbox_alias(), {})
        self.table: DeadLetterTable | None = None
        # Durable tasks may have left dead letters, even if the setting is gone.
        if delivers or needs_database or outbox_settings().celery.app or _has_forwarded():
            self.deliveries = DeadDeliveries.stored_in(outbox_alias())
            self._tables.append(self.deliveries)
        if needs_database or uses_table() or _has_rows_left():
            self.table = DeadLetterTable(outbox_alias())
            self._tables.append(self.table)
        self._in_tables = {queue: store for store in self._tables for queue in store.queues()}
        needs_no_broker = delivers or bool(self._in_tables)
        # A project that has neither tables nor a broker gets the broker's error, which names the setting.
        is_absent = not with_brokers or (
            needs_no_broker and not any(each.is_configured for each in all_brokers())
        )
        suffix = ON_BROKER if keeps_in_table() else ""
        reach = REACH if is_bounded else None
        self._brokers = (
            None if is_absent else BrokerQueues(dead_letters(), suffix=suffix, reach=reach)
        )

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of all dead-letter queues, or of those that ``names`` refers to.

        A name can be that of a dead-letter queue, or of the queue or consumer whose failures it
        holds. Without ``names``, the queues that are stored in the database come first.
        """
        if not names:
            return (*self._in_tables, *(self._brokers.queues() if self._brokers else ()))
        return tuple(dict.fromkeys(queue for name in names for queue in self._named(name)))

    def of_brokers(self) -> list[str]:
        """Return the names of the brokers' dead-letter queues, including those that are in the table."""
        return [queue for queue in self.queues() if queue not in self.deliveries.destinations]

    def in_tables(self, names: Sequence[str] = ()) -> list[str]:
        """Return the queues that are stored in the database, or those of them that ``names`` refers to."""
        return [queue for store in self._tables for queue in store.queues(names)]

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue, or None if it is unknown."""
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for store in self._tables:
            if own := [queue for queue in queues if self._in_tables.get(queue) is store]:
                numbers |= store.count(own)
        others = [queue for queue in queues if queue not in self._in_tables]
        if others and self._brokers:
            # A broker that is down must not hide the dead letters in the database.
            with suppress(*([OutboxError] if self._in_tables else [])):
                numbers |= self._brokers.count(others)
        return numbers

    def first_with_letters(self) -> str:
        """Return the first queue that has dead letters in the table, or an empty string."""
        numbers = self.table.count(self.table.queues()) if self.table else {}
        return next((queue for queue, number in numbers.items() if number), "")

    def is_on_broker(self, queue: str) -> bool:
        """Return whether the dead letters of this queue are on a broker, and not in the database."""
        return queue not in self._in_tables

    def store_of(self, queue: str) -> SearchableStore:
        """Return the object that lists, requeues and discards this queue's dead letters.

        ``queue`` must be one of the names that ``queues()`` has returned.
        """
        store = self._in_tables.get(queue) or self._brokers
        if store is None:
            raise self._unknown(queue)
        return store

    def _named(self, name: str) -> list[str]:
        found = [queue for store in self._tables for queue in store.queues([name])]
        if self._brokers and name not in self._in_tables:
            # A broker accepts any name. Beside a match in the database, only its own queues count.
            known = self._brokers.queues()
            found += [each for each in self._brokers.queues([name]) if each in known or not found]
        if not found:
            raise self._unknown(name)
        return found

    def _unknown(self, name: str) -> DeadLettersUnavailable:
        known = ", ".join(self._in_tables) or "none"
        return DeadLettersUnavailable(f"There is no queue or consumer {name!r}. Known: {known}.")
