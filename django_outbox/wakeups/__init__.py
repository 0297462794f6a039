"""The work of Celery's workers in a project that sets ``OUTBOX["CELERY"]["APP"]``.

::

    commit --wake-up--> relay: claim, create deliveries --wake-up--> consumer: claim, handle, finish
    beat ---every five seconds--^   (also finds due retries, expired leases and lost wake-ups)

Everything that must not be lost stays in the database. The messages are defined in brokers/celery/jobs.py.
"""
