"""Move dead letters from the brokers to the table, if ``DEAD_LETTERS_IN`` is ``"table"``.

Consumers do not write to the table themselves, because RabbitMQ and Celery also dead-letter
messages on their own, and the database may be down. The copy is stored before the original is removed.

``store_dead_letter()`` does the same for one message of a user's transport.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.db import connections

from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import own_connection
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.operations.dead_letters.own_transports import raw_letter
from django_outbox.operations.dead_letters.queues import (
    DeadLetterQueue,
    broker_queues,
    keeps_in_table,
    own_stores,
)
from django_outbox.operations.dead_letters.storing import (
    keep,
    keep_one,
    prepare,
    release_connections,
    safe_text,
)
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.publishers.registry import all_brokers
from django_outbox.runtime.threads import start_thread
from django_outbox.transports import Incoming, SourceMisconfigured, SourceUnavailable
from django_outbox.transports.dead_letters import (
    MovableStore,
    Visit,
    dead_letter_queue_of,
)
from django_outbox.transports.headers import dead_letter_headers

if TYPE_CHECKING:
    from django_outbox.publishers.broker import QueueMonitor
    from django_outbox.runtime.stop import StopFlag

__all__ = ["store_dead_letter"]

logger = get_logger("django_outbox.operations.dead_letters")

#: Seconds between two looks at the dead-letter queues.
INTERVAL: Final = 3.0
#: Seconds between two searches for stored dead letters that have been handled since.
_ENDING_INTERVAL: Final = 30.0
#: Seconds for which a queue is left alone after some of its dead letters could not be stored.
_AFTER_FAILURE: Final = 30.0


def move_queue(queue: DeadLetterQueue, is_stopped: Callable[[], bool] = lambda: False) -> Visit:
    """Move dead letters from one queue of a broker to the database, until ``is_stopped()`` is true.

    Each leaves the broker only after its row has been committed.

    :returns: The counts. ``moved`` can be less than ``total``, because one call moves a limited number.
    :raises OutboxError: If the broker or the queue cannot be read.
    """
    if configured() is None:
        prepare(outbox_alias())  # Receive nothing that cannot be stored.
    if not isinstance(queue.store, MovableStore):  # A user's transport writes to the table itself.
        return Visit(total=0)
    return queue.store.move(queue.name, partial(keep, queue), is_stopped)


def store_dead_letter(publisher: str, item: Incoming, reason: str) -> None:
    """Store a message of your own transport in the table of dead letters, and commit.

    Call this in ``Source.dead_letter()``, and acknowledge the message afterwards.

    :param publisher: The alias of the transport's publisher, which must be ``Requeueable``.
    :param item: The message, with its ``headers``, its ``body`` and the name of its ``queue``.
    :param reason: The reason that ``dead_letter()`` has received.
    :raises SourceUnavailable: If the message could not be stored. The worker tries again.
    :raises SourceMisconfigured: If the publisher cannot requeue messages to this queue.
    """
    __traceback_hide__ = True
    store = own_stores().get(publisher)
    if store is None or item.queue not in store.publisher.queue_names:
        raise SourceMisconfigured(
            f"Cannot store a dead letter of the queue {item.queue!r}. The publisher {publisher!r}"
            " needs the method requeue(), and this queue in its queue_names."
        )
    queue = DeadLetterQueue(publisher, store, dead_letter_queue_of(item.queue))
    raw = raw_letter(item.headers, item.body, dead_letter_headers(reason, item.queue, item.cause))
    if refusal := keep_one(queue, raw):
        raise SourceUnavailable(f"Could not store a dead letter in the database: {refusal}")


def problem_of(visit: Visit) -> str:
    """Return why ``move_queue()`` left dead letters on the broker. ``visit`` is its result.

    Return an empty string if the move was not interrupted and stored every dead letter that it
    read.
    """
    refusals = (f"{message_count_text(n)} stayed there: {why}" for why, n in visit.refused.items())
    return "; ".join(filter(None, (visit.interruption, *refusals)))


class DeadLetterMover:
    """Watches the brokers' dead-letter queues, and moves their messages to the table of dead letters.

    Several processes may run one at the same time.
    """

    def __init__(self) -> None:
        self._queues = broker_queues()
        self._not_before: dict[str, float] = {}

    def run(self, stop: StopFlag) -> None:
        """Move dead letters until ``stop`` is set. Failures are logged and retried."""
        aliases = {each.alias for each in self._queues.values()}
        with ExitStack() as stack:
            with agenda.working():
                monitors = {
                    each.alias: stack.enter_context(closing(monitor))
                    for each in all_brokers()
                    if each.alias in aliases and (monitor := each.monitor(())) is not None
                }
            ended_at = monotonic()
            while not stop.is_set:
                with agenda.working():
                    if monotonic() > ended_at + _ENDING_INTERVAL:
                        # It must not stop the moving. A list raises it too.
                        with suppress(Exception):
                            end_handled(outbox_alias())
                        release_connections()
                        ended_at = monotonic()
                    empty = {key for each in monitors.items() for key in self._empty(*each)}
                    moved = self._move(stop, skip=empty)
                # Even a busy mover pauses, so that other readers get the queue's lock.
                stop.wait(0.2 if moved else INTERVAL)

    def run_due(self, stop: StopFlag) -> int:
        """Move a limited number of dead letters from each queue to the database, and return the total.

        Failures are logged and not raised. A queue whose move has recently failed is skipped.
        """
        return self._move(stop, skip=set())

    def _empty(self, alias: str, monitor: QueueMonitor) -> set[str]:
        """Return the empty dead-letter queues of the broker ``alias``, each as ``alias:queue name``.

        If the broker cannot be asked, all of its dead-letter queues are returned, so that the
        caller skips them.
        """
        try:
            depths = monitor.read()
        except Exception:  # The consumers of this process report an outage.
            depths = monitor.queues
        return {f"{alias}:{each.dead_letter_queue}" for each in depths if not each.dead}

    def _move(self, stop: StopFlag, skip: set[str]) -> int:
        moved = 0
        for name, queue in self._queues.items():
            if stop.is_set or queue.key in skip or monotonic() < self._not_before.get(name, 0):
                continue
            try:
                visit = move_queue(queue, lambda: stop.is_set or agenda.fork_delay() > INTERVAL)
            except Exception as error:  # No failure here may stop the consumers of this process.
                visit = Visit(total=0, interruption=safe_text(error))
            finally:
                release_connections()
            moved += visit.moved
            if visit.moved:
                logger.info(
                    "Moved from %r to the table: %s.",
                    name,
                    message_count_text(visit.moved),
                    extra={"event": "dead_letters_moved", "queue": name, "count": visit.moved},
                )
            if problem := problem_of(visit):
                self._not_before[name] = monotonic() + _AFTER_FAILURE
                logger.warning(
                    "Could not move every dead letter from %r to the table: %s",
                    name,
                    problem,
                    extra={"event": "dead_letters_not_moved", "queue": name, "reason": problem},
                )
        return moved


def movers() -> list[DeadLetterMover]:
    """Return a list with one ``DeadLetterMover`` if ``DEAD_LETTERS_IN`` is ``"table"``, or else an empty list."""
    return [DeadLetterMover()] if keeps_in_table() else []


@contextmanager
def moving_in_background(stop: StopFlag) -> Iterator[None]:
    """Move dead letters from the brokers to the database in a thread, while the ``with`` block runs.

    No thread starts unless ``DEAD_LETTERS_IN`` is ``"table"``. ``stop`` is set when the block ends.
    The thread does not use Django's connection pool, so the process may fork.
    """

    def run(mover: DeadLetterMover) -> None:
        for alias in connections if configured() else [outbox_alias()]:
            connections[alias] = own_connection(alias)
        mover.run(stop)

    threads = [
        start_thread(partial(run, each), "outbox dead letters", stop.wait) for each in movers()
    ]
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(5)
