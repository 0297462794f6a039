"""The brokers' dead-letter queues, with the names under which they are stored and shown."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.operations.dead_letters.own_transports import OwnStore
from django_outbox.publishers.registry import all_brokers, own_transports
from django_outbox.transports import Requeueable
from django_outbox.transports.dead_letters import DeadLetterStore, SeveralStores

#: A queue's dead letters can be on the broker and in the table. The place that ``DEAD_LETTERS_IN`` selects is
#: shown under the queue's name, and the other one under that name with one of these suffixes.
ON_BROKER: Final = "@broker"
IN_TABLE: Final = "@table"
#: The alias under which the dead letters of Celery tasks on Redis are stored. Their queues need not be
#: in the settings, so no publisher's alias is used.
ON_REDIS: Final = "celery-on-redis"


@dataclass(frozen=True, slots=True)
class DeadLetterQueue:
    """One dead-letter queue that the settings name."""

    alias: str
    """The alias of the broker's publisher."""
    store: DeadLetterStore
    name: str
    """The name of the dead-letter queue on its broker."""

    @property
    def key(self) -> str:
        """Return ``alias:name``, which identifies this queue in the column
        ``StoredDeadLetter.queue``.
        """
        return f"{self.alias}:{self.name}"


def keeps_in_table() -> bool:
    """Return whether dead letters are moved from the brokers to the database (``DEAD_LETTERS_IN``)."""
    return outbox_settings().consumers.dead_letters_in == "table"


def own_stores() -> dict[str, OwnStore]:
    """Return the stores of the users' transports that keep dead letters in the table, by alias."""
    found = own_transports().items()
    return {alias: OwnStore(each) for alias, each in found if isinstance(each, Requeueable)}


def uses_table() -> bool:
    """Return whether any broker or transport stores its dead letters in the table."""
    return keeps_in_table() or bool(own_stores())


def dead_letter_queues(stored: Iterable[str] = ()) -> dict[str, DeadLetterQueue]:
    """Return a dict of the known dead-letter queues, without connecting to a broker.

    Each key is the name shown to users: the queue's name, or ``alias:name`` if an earlier broker
    has a queue of the same name.

    :param stored: Values of ``StoredDeadLetter.queue``. Those of Celery tasks on Redis are included
        even if the settings do not name them.
    """
    queues = broker_queues()
    names = [name for alias, _, name in (key.partition(":") for key in stored) if alias == ON_REDIS]
    if not (names or (keeps_in_table() and _uses_celery())) or not find_spec("celery"):
        return queues
    from django_outbox.brokers.celery.events.redis_dead_letters import configured_store

    has_others = queues or names or uses_deliveries(outbox_settings())
    store, configured = configured_store(needs_queue=not has_others)
    for name in sorted({*names, *(configured if keeps_in_table() else ())}):
        queue = DeadLetterQueue(ON_REDIS, store, name)
        queues[queue.key if name in queues else name] = queue
    return queues


def _uses_celery() -> bool:
    publishers = outbox_settings().publishers.values()
    return "celery" in sys.modules or any("APP" in each.options for each in publishers)


def broker_queues() -> dict[str, DeadLetterQueue]:
    """Return the result of ``dead_letter_queues()`` without the queues of Celery tasks on Redis."""
    stores = {each.alias: each.dead_letters() for each in all_brokers() if each.is_configured}
    stores |= own_stores()
    return {
        shown: DeadLetterQueue(alias, stores[alias], name)
        for shown, (alias, name) in SeveralStores(stores).places.items()
    }
