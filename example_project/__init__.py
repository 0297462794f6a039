"""An example project. To see the library's three parts, read these files in order:

1. Durable tasks: ``celery.py``, ``DURABLE`` in ``settings.py``, and the first task in ``ledger/tasks.py``.
2. Events: ``billing/services.py`` enqueues them, and the other tasks in ``ledger/tasks.py`` consume them.
3. Encrypted fields and a blind index: ``billing/models.py``.

It also runs without Celery and without any service, which is how ``manage.py outbox_demo`` uses it.
"""
