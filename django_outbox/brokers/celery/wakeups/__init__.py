"""What Celery needs to route, send and receive wake-ups.

The work that a woken worker does is in the top-level package of passes.
"""
