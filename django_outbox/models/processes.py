"""What running relays and consumer processes report: their heartbeats and the history."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import UnicodeTextField
from django_outbox.models.features import DATABASE_FEATURES

#: A relay counts as gone after this long without a heartbeat. This is six heartbeat intervals.
SILENCE = timedelta(seconds=60)
#: How long the row of a relay is kept after its last heartbeat.
REMEMBERED = timedelta(days=1)
#: The name of the one row that all runs of the relay task share.
BEAT_RELAY = "Celery beat"
_ALIVE = models.Q(stopped_at=None, seen_at__gt=DatabaseNow() - SILENCE)


def relay_label(name: str) -> str:
    """Return the name that people see for a relay. Celery's workers share beat's row, even without beat."""
    if outbox_settings().celery.app:
        return name.replace(BEAT_RELAY, str(_("Celery workers")), 1)
    return name


def _relay_is_alive() -> Q:
    # The relay task is silent between its runs, and ALERT_LAG is how long a message may wait for one.
    settings = outbox_settings()
    since = DatabaseNow() - (max(SILENCE, 2 * settings.celery.tick) + settings.alert_lag)
    return _ALIVE | Q(name__startswith=BEAT_RELAY, seen_at__gt=since)


class RelayProcessQuerySet(models.QuerySet["RelayProcess"]):
    """Filters for relay processes. Times are compared with the database's clock."""

    def alive(self) -> RelayProcessQuerySet:
        """Return the relays that have sent a heartbeat in the last minute and have not stopped."""
        return self.filter(_relay_is_alive())

    def with_is_alive(self) -> models.QuerySet[Any]:
        """Annotate each relay with ``is_alive``.

        It is true if the relay has sent a heartbeat in the last minute and has not stopped.
        """
        return self.annotate(
            is_alive=models.Case(models.When(_relay_is_alive(), then=True), default=False)
        )

    def forgotten(self) -> RelayProcessQuerySet:
        """Return the relays that have sent no heartbeat for a day. Pruning deletes them."""
        return self.filter(seen_at__lt=DatabaseNow() - REMEMBERED)


class RelayProcess(models.Model):
    """One relay process. Its counters cover the time since ``started_at``."""

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(_("name"), max_length=100, unique=True)
    started_at = models.DateTimeField(_("started at"), db_default=DatabaseNow())
    seen_at = models.DateTimeField(_("seen at"), db_default=DatabaseNow())
    stopped_at = models.DateTimeField(_("stopped at"), null=True, blank=True)
    version = models.CharField(_("version"), max_length=32, blank=True, db_default="")
    topics = models.TextField(_("topics"), blank=True, default="", db_default="")
    published = models.BigIntegerField(_("published"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed attempts"), default=0, db_default=0)
    dead = models.BigIntegerField(_("dead"), default=0, db_default=0)
    lost = models.BigIntegerField(_("leases lost"), default=0, db_default=0)
    breakers = models.JSONField(
        _("open breakers"), default=dict, db_default={}, blank=True, encoder=DjangoJSONEncoder
    )
    # The result of the last check of each publisher's broker: "" if it answered, or else the reason.
    probes = models.JSONField(_("broker checks"), null=True, blank=True)
    # The name and timing of each schedule that the relay's code declares.
    schedules = models.JSONField(_("schedules"), null=True, blank=True)

    objects = RelayProcessQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("relay")
        verbose_name_plural = _("relays")

    def __str__(self) -> str:
        return self.name


#: A consumer process counts as gone after this long without a heartbeat. This is three heartbeat intervals.
CONSUMER_SILENCE = timedelta(seconds=30)


class ConsumerProcessQuerySet(models.QuerySet["ConsumerProcess"]):
    """Filters for consumer processes. Times are compared with the database's clock."""

    def with_is_alive(self) -> models.QuerySet[Any]:
        """Annotate each process with ``is_alive``.

        It is true if the process has sent a heartbeat in the last 30 seconds and has not stopped.
        """
        alive = models.When(
            stopped_at=None, seen_at__gt=DatabaseNow() - CONSUMER_SILENCE, then=True
        )
        return self.annotate(is_alive=models.Case(alive, default=False))

    def forgotten(self) -> ConsumerProcessQuerySet:
        """Return the processes that have sent no heartbeat for a day. Pruning deletes them."""
        return self.filter(seen_at__lt=DatabaseNow() - REMEMBERED)


class ConsumerProcess(models.Model):
    """One process that runs consumers, such as ``outbox_consume`` or a Celery worker.

    Its counters cover the time since ``started_at``. If ``seen_at``, the time of its last
    heartbeat, is old and ``stopped_at`` is empty, the process was killed or cannot reach the
    database.
    """

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(_("name"), max_length=100, unique=True)
    started_at = models.DateTimeField(_("started at"), db_default=DatabaseNow())
    seen_at = models.DateTimeField(_("seen at"), db_default=DatabaseNow())
    stopped_at = models.DateTimeField(_("stopped at"), null=True, blank=True)
    version = models.CharField(_("version"), max_length=32, blank=True, db_default="")
    is_connected = models.BooleanField(_("connected"), default=False, db_default=False)
    # Why the process is not connected, or which exception ended it.
    problem = UnicodeTextField(_("problem"), blank=True, default="", db_default="")
    handled = models.BigIntegerField(_("handled"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed attempts"), default=0, db_default=0)
    # One object for each queue and consumer, with the fields of consumers.activity.ActivityReport.
    reports = models.JSONField(_("consumes"), default=list, blank=True)

    objects = ConsumerProcessQuerySet.as_manager()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("consumer process")
        verbose_name_plural = _("consumer processes")

    def __str__(self) -> str:
        return self.name


class HistoryInterval(models.Model):
    """The figures of one minute or quarter of an hour, for the admin's charts. See consumers/history/table.py."""

    slot = models.CharField(max_length=20, primary_key=True)
    # The first minute of the interval that the row currently holds, counted from 1970.
    start = models.BigIntegerField()
    version = models.BigIntegerField(default=0)
    # Whether a process has begun to measure the backlogs in this interval.
    is_measured = models.BooleanField(default=False)
    # Both map a Series.key to a list with the fields of Figures.
    totals = models.JSONField(default=dict)
    series = models.JSONField(default=dict)
    # Pairs of a process and the number of its last batch that was added.
    writers = models.JSONField(default=list)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("history interval")
        verbose_name_plural = _("history intervals")
        default_permissions = ()

    def __str__(self) -> str:
        return self.slot
