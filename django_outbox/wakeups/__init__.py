"""The work of Celery's workers in a project that sets ``OUTBOX["CELERY"]["APP"]``.

::

    commit --wake-up--> relay: claim, create deliveries --wake-up--> consumer: claim, handle, finish
    beat ---every five seconds--^   (also finds due retries, expired leases and lost wake-ups)

A *job* is one of these loops on one outbox, such as the relay or one consumer. A *wake-up* is a Celery
message that tells a worker to run a job for a *slice* of time, usually half a second. Both are defined
in brokers/celery/wakeups/jobs.py. A *tick* is one run of the relay task that beat starts.

Everything that must not be lost stays in the database.
"""
