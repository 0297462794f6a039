"""The brokers' dead-letter queues, with the names under which they are stored and shown."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Final

from django_outbox.conf import outbox_settings
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import StoredDeadLetter
from django_outbox.operations.dead_letters.own_transports import OwnStore
from django_outbox.publishers.registry import all_brokers, own_transports
from django_outbox.transports import Requeueable
from django_outbox.transports.dead_letters import LetterOrigin, places_of

#: A queue's dead letters can be on the broker and in the table. The place that ``DEAD_LETTERS_IN`` selects is
#: shown under the queue's name, and the other one under that name with one of these suffixes.
ON_BROKER: Final = "@broker"
IN_TABLE: Final = "@table"
#: How the alias of the messages that Celery's workers could not store begins. The kind of broker follows. Their
#: queues need not be in the settings, so no publisher's alias is used.
OF_CELERY: Final = "celery-on-"


@dataclass(frozen=True, slots=True)
class DeadLetterQueue:
    """One dead-letter queue that the settings name."""

    alias: str
    """The alias of the broker's publisher."""
    store: LetterOrigin
    name: str
    """The name of the dead-letter queue on its broker."""

    @property
    def key(self) -> str:
        """Return ``alias:name``, which identifies this queue in the column
        ``StoredDeadLetter.queue``.
        """
        return f"{self.alias}:{self.name}"


def without_place(shown: str) -> str:
    """Return a queue's name without the suffix ``ON_BROKER`` or ``IN_TABLE``."""
    return shown.removesuffix(ON_BROKER).removesuffix(IN_TABLE)


def keeps_in_table() -> bool:
    """Return whether dead letters are moved from the brokers to the database (``DEAD_LETTERS_IN``)."""
    return outbox_settings().consumers.dead_letters_in == "table"


def own_stores() -> dict[str, OwnStore]:
    """Return the stores of the users' transports that keep dead letters in the table, by alias."""
    found = own_transports().items()
    return {alias: OwnStore(each) for alias, each in found if isinstance(each, Requeueable)}


def uses_table() -> bool:
    """Return whether any broker or transport stores its dead letters in the table."""
    return keeps_in_table() or bool(own_stores() or outbox_settings().celery.app)


def dead_letter_queues(stored: Iterable[str] = ()) -> dict[str, DeadLetterQueue]:
    """Return a dict of the known dead-letter queues, without connecting to a broker.

    Each key is the name shown to users: the queue's name, or ``alias:name`` if an earlier broker
    has a queue of the same name.

    :param stored: Values of ``StoredDeadLetter.queue``. Those of Celery's workers are included
        even if the settings do not name them.
    """
    queues = broker_queues()
    for key in sorted(stored) if find_spec("celery") else ():
        if key.startswith(OF_CELERY):
            queue = celery_queue(key)
            queues[key if queue.name in queues else queue.name] = queue
    return queues


def celery_keys(alias: str) -> list[str]:
    """Return the ``alias:name`` of each queue that has rows of Celery's workers in this database."""
    if not (outbox_settings().celery.app and has_table(StoredDeadLetter, alias)):
        return []
    rows = StoredDeadLetter.objects.using(alias).filter(queue__startswith=OF_CELERY)
    return list(rows.order_by().values_list("queue", flat=True).distinct())


def celery_queue(key: str) -> DeadLetterQueue:
    """Return the queue of the messages that Celery's workers could not store. ``key`` is its ``alias:name``."""
    from django_outbox.brokers.celery.events.dead_letters import CeleryDeadLetters

    alias, _, name = key.partition(":")
    return DeadLetterQueue(alias, CeleryDeadLetters(), name)


def broker_queues() -> dict[str, DeadLetterQueue]:
    """Return the result of ``dead_letter_queues()`` without the queues of Celery's workers."""
    stores: dict[str, LetterOrigin] = {
        each.alias: each.dead_letters() for each in all_brokers() if each.is_configured
    }
    stores |= own_stores()
    return {
        shown: DeadLetterQueue(alias, stores[alias], name)
        for shown, (alias, name) in places_of(stores).items()
    }
