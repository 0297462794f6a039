"""Recurring tasks and events. See docs/decisions/schedules.md."""

from django_outbox.schedules.registry import schedule

__all__ = ["schedule"]
