"""The Celery integration.

It sends task calls through the outbox, publishes events as task messages, runs tasks as consumers,
and receives events inside a worker.

For Celery's workers as the consumers of the database transport, read ``jobs``, ``task`` and
``attempt``, together with the package ``wakeups``. ``publisher``, ``task_message`` and ``republishing``
are needed only if Celery's messages carry the events.
"""
