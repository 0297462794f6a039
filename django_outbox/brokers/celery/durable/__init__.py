"""Durable tasks: ordinary Celery tasks whose calls stay in the database until they have run.

::

    task.delay() -> Celery builds its message -> outbox row -> delivery -> Celery's tracer runs the task
                    storing.py                                 attempt.py   run.py, request.py

``installing.py`` connects the app, and ``matching.py`` says which tasks are durable. One rule decides the
rest: a task behaves as it did in Celery, except that its call cannot be lost. The reasons are in
docs/decisions/durable-tasks.md.
"""
