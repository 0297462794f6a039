"""What Celery's callers, publishers and task classes need. The workers' side is ``celery_workers``.

- ``wakeups``: Celery's workers run the deliveries, and its messages only wake them.
- ``durable``: task calls stay in the database until they have run.
- ``calls``: task calls are sent through the outbox.
- ``events``: Celery's messages carry the events.

The modules beside these folders serve several features, such as the consumer task in ``task`` and
``attempt``.
"""
