"""Recurring tasks and events. See schedules/store.py.

The times that decide whether an occurrence is enqueued are seconds since the Unix epoch, because
without ``USE_TZ`` a loaded datetime can be ambiguous.
"""

from __future__ import annotations

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.columns import ExactCharField, UnicodeTextField
from django_outbox.models.features import DATABASE_FEATURES


class Schedule(models.Model):
    """The state of a schedule that the code declares. It has no arguments, and is never pruned."""

    id = models.BigAutoField(primary_key=True)
    name = ExactCharField(_("name"), max_length=100)
    # Empty in the main row, which alone has the pause and the last error.
    tenant = ExactCharField(_("tenant"), max_length=255, blank=True)
    # No occurrence up to this time will be enqueued any more.
    handled_until = models.BigIntegerField(default=0)
    last_run_at = models.DateTimeField(_("last run"), null=True, blank=True)
    last_message_id = models.UUIDField(null=True, blank=True)
    # When an occurrence was last skipped, if none has been enqueued since.
    skipped_at = models.DateTimeField(null=True, blank=True)
    # The latest runs of dropped occurrences: the first, the last, and the time when they were dropped.
    gaps = models.JSONField(null=True, blank=True)
    failed_at = models.DateTimeField(null=True, blank=True)
    last_error = UnicodeTextField(_("last error"), blank=True, default="")
    paused_at = models.DateTimeField(_("paused at"), null=True, blank=True)
    paused_by = UnicodeTextField(_("paused by"), blank=True, default="")
    reason = UnicodeTextField(_("reason"), blank=True, default="")
    # Chosen by the form for "Run now", so that posting it twice enqueues once.
    run_key = models.UUIDField(null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        default_permissions = ("view",)
        permissions = [("operate_schedule", "Can run, pause and resume schedules")]
        constraints = [
            models.UniqueConstraint(name="django_outbox_schedule_once", fields=["name", "tenant"])
        ]

    def __str__(self) -> str:
        return self.name


class ScheduleTiming(models.Model):
    """The progress of one cron expression or interval. In a deployment, a schedule can have two."""

    id = models.BigAutoField(primary_key=True)
    name = ExactCharField(_("name"), max_length=100)
    timing = ExactCharField(max_length=255)
    next_due = models.BigIntegerField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(name="django_outbox_timing_once", fields=["name", "timing"])
        ]

    def __str__(self) -> str:
        return self.version

    @property
    def version(self) -> str:
        """The name and the timing, as a relay reports them in its heartbeat."""
        return f"{self.name} {self.timing}"
