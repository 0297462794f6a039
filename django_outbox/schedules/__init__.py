"""Recurring tasks and events.

A project declares them with ``registry``. Each relay runs ``scheduler`` as a job (relay/jobs.py),
which enqueues ``occurrences`` and records them in ``store``. ``checks``, ``status``, ``pages`` and
``actions`` are for operators. A project that declares no schedule does not import this package.
"""

from django_outbox.schedules.registry import schedule

__all__ = ["schedule"]
