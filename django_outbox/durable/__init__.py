"""Store and announce the calls of durable tasks, which stay in the database until they have run.

``matching.py`` says which tasks are durable. ``delay()`` stores a row (``storing.py``), and sends its
envelope after the commit (``waking.py``). ``worker`` then runs the call. ``calls`` stores the calls of
Celery tasks in the outbox, whether they are durable or not. ``operations`` has what operators see of them.

A task behaves as it did in Celery, except that its call cannot be lost. The reasons are in
docs/decisions/durable-tasks.md.
"""
