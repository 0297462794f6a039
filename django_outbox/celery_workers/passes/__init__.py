"""Run the relay, the consumers and pruning in short passes, and decide when a pass is needed.

::

    commit --wake-up--> one pass: relay, then handle the deliveries of every consumer with this route
                           '--wake-up--> other routes, and another process if slow work is left
    keeper --tick-----> relay, and a wake-up for all due work, such as retries and expired leases

A *job* is one kind of work on one outbox, such as the relay or a consumer. A *wake-up* is a Celery
message that names a job, and a *route* is its queue, priority and time limits. The worker answers with a
*pass*, which ends when nothing is due or its *slice* of time is over, usually after half a second.

A route in this sense has nothing to do with ``OUTBOX["ROUTES"]``, which chooses a topic's publisher. A
*lane* is the pending deliveries of one consumer. Tasks have one for each queue and priority.

A wake-up carries *hints* about where its work is, and a process remembers where it has left off. So only
the tick searches, which a worker's main process does (searching.py).
Everything that must not be lost stays in the database.
"""
