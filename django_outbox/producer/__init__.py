"""Write events to the outbox, in the same transaction as the business change.

enqueuing.py has ``enqueue()`` and ``enqueue_many()``. replying.py has ``reply()``, which calls ``enqueue()``.

An event is converted to JSON, validated and encrypted (draft.py), and one INSERT stores its row
(storing.py) after locking that of its aggregate (databases/row_locks.py). An invalid event is refused
before any statement runs, so the caller's transaction stays usable. Only an event with a ``Replace``
or ``Unique`` key needs more statements (cancelling.py). The commit is enough for the event to be safe.

A relay then finds the row. If ``OUTBOX["CELERY"]["APP"]`` is set, celery_workers/passes/on_commit.py
also wakes a worker for it, through the signal for enqueued messages (signals.py).

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

lazy from django_outbox.producer.enqueuing import enqueue, enqueue_many
lazy from django_outbox.producer.event import Event

__all__ = ["Event", "enqueue", "enqueue_many"]
