"""What workers tell each other to share their work, and what they remember about their queues."""

from __future__ import annotations

from django.db import models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.models.features import DATABASE_FEATURES


class SharedJob(models.TextChoices):
    """A job that only one worker needs to do in each interval."""

    #: Search for due work. Workers take turns only if they have the same ``code_checksum``.
    SEARCH = "search"
    #: Send the prune task, if beat has not.
    PRUNE = "prune"
    #: Wake the ``runner``, even if it has no due work.
    WAKE_RUNNER = "wake_runner"
    #: Offer the next calls of a task with a rate limit, which have this ``queue``, ``niceness`` and ``task``.
    OFFER_AT_RATE = "offer_at_rate"
    #: Send a marker that finds the lost calls of this ``queue``, ``niceness`` and limited ``task``.
    FIND_LOST_CALLS = "find_lost_calls"
    #: Check whether a worker of the ``queue`` now has the unknown ``task``.
    CHECK_UNKNOWN_TASK = "check_unknown_task"
    #: Let the calls of that task wait longer.
    POSTPONE_UNKNOWN_TASK = "postpone_unknown_task"


class JobTurn(models.Model):
    """When a worker last took its turn at a shared job. See celery_workers/turns.py.

    ``SharedJob`` says which of the other columns a job uses. The rest are empty or zero.
    """

    id = models.BigAutoField(primary_key=True)
    job = models.CharField(max_length=32, choices=SharedJob)
    # The CRC-32 of the names of the worker's consumers and tasks.
    code_checksum = models.BigIntegerField(default=0)
    runner = ExactCharField(max_length=100, blank=True)
    queue = ExactCharField(max_length=255, blank=True)
    niceness = models.IntegerField(default=0)
    task = ExactCharField(max_length=255, blank=True)
    taken_at = models.DateTimeField(db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_job_turn",
                fields=["job", "code_checksum", "runner", "queue", "niceness", "task"],
            )
        ]

    def __str__(self) -> str:
        return self.job


class AnnouncedLane(models.Model):
    """A lane with calls that a worker has left to the others. See durable/worker/announcements.py."""

    id = models.BigAutoField(primary_key=True)
    # Not a foreign key, because a row matters only for seconds, and must not lock its destination.
    destination_id = models.BigIntegerField()
    queue = ExactCharField(max_length=255, blank=True)
    niceness = models.IntegerField()
    limited_task = ExactCharField(max_length=255, blank=True)
    announced_at = models.DateTimeField(db_default=DatabaseNow())

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_announced_lane",
                fields=["destination_id", "queue", "niceness", "limited_task"],
            )
        ]

    def __str__(self) -> str:
        return self.queue


class QueueProgress(models.Model):
    """How far the workers have got in one priority of a Celery queue. See durable/worker/announcements.py."""

    id = models.BigAutoField(primary_key=True)
    queue = ExactCharField(max_length=255, blank=True)
    priority = models.IntegerField()
    # The messages that were sent up to this time have passed through the queue.
    passed_until = models.DateTimeField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name_plural = "queue progress"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_queue_progress", fields=["queue", "priority"]
            )
        ]

    def __str__(self) -> str:
        return self.queue


class KnownQueue(models.Model):
    """A queue or partition that has existed. See operations/monitoring/recreated_queues.py."""

    queue = ExactCharField(max_length=255, primary_key=True)
    first_seen_at = models.DateTimeField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return self.queue


class RecreatedQueue(models.Model):
    """A work queue that has lost its messages, because it or one of its partitions was deleted."""

    queue = ExactCharField(max_length=255, primary_key=True)
    recreated_at = models.DateTimeField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return self.queue


class QueueLease(models.Model):
    """The lease of the one worker that may read a queue. See celery_workers/events/reader_lease.py."""

    queue = ExactCharField(max_length=255, primary_key=True)
    renewed_at = models.DateTimeField()
    # How many of a quorum queue's consumers belong to readers, including the lost ones.
    own_consumers = models.BigIntegerField(default=0)
    # How many of those were lost with a node, and have no messages any more.
    lost_consumers = models.BigIntegerField(default=0)

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return self.queue


class UncountedQueue(models.Model):
    """A queue that a process has read without recording the events' numbers, as ``outbox_consume`` does.

    Events from before ``read_until`` are not reported as missing. See celery_workers/events/missing.py.
    """

    queue = ExactCharField(max_length=255, primary_key=True)
    read_until = models.DateTimeField()

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return self.queue
