"""What Celery's callers, publishers and task classes need. The workers' side is ``celery_workers``.

- ``wakeups``: Celery's workers run the deliveries, and its messages only wake them.
- ``events``: Celery's messages carry the events.

The modules beside these folders serve several features, such as the consumer task in ``task`` and
``attempt``.
"""
