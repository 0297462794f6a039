"""Durable tasks: ordinary Celery tasks whose calls stay in the database until they have run.

::

    the caller        delay() stores a row, and sends its envelope after the commit     storing.py, waking.py
    the main process  opens the envelope, and gives the call to Celery                  reception.py
    the pool          claims the row, runs Celery's tracer, and stores one outcome      executing.py, attempt.py
    the keeper        sends the envelopes of calls that had to wait, or were lost       offering.py, recovery.py

``installing.py`` connects the app, and ``matching.py`` says which tasks are durable. One rule decides the
rest: a task behaves as it did in Celery, except that its call cannot be lost. The reasons are in
docs/decisions/durable-tasks.md.
"""
