"""What workers share through the database: their turns, their announcements and their progress."""

from datetime import timedelta

import pytest
from django.db.models import F

from django_outbox.celery_workers.turns import take_turn
from django_outbox.durable.worker.announcements import (
    announce_lane,
    announced_lanes,
    read_progress,
    store_progress,
)
from django_outbox.models import AnnouncedLane, JobTurn, SharedJob
from tests.support.databases import on_every_database

pytestmark = [on_every_database, pytest.mark.usefixtures("database")]
HOUR = timedelta(hours=1)


def test_only_one_process_gets_each_turn():
    for _ in range(2):
        assert take_turn("default", SharedJob.PRUNE, HOUR)
        assert not take_turn("default", SharedJob.PRUNE, HOUR)
        JobTurn.objects.update(taken_at=F("taken_at") - 2 * HOUR)


def test_each_job_and_subject_has_its_own_turns():
    subjects = [
        {},
        {"code_checksum": 2**32 - 1},
        {"runner": "webhooks"},
        {"queue": "mail"},
        {"queue": "Mail"},
        {"queue": "mail", "niceness": -3},
        {"queue": "q" * 300, "task": "t" * 300},
        {"queue": "q" * 300, "task": "t" * 301},
    ]
    for is_first in (True, False):
        for job in (SharedJob.SEARCH, SharedJob.POSTPONE_UNKNOWN_TASK):
            for subject in subjects:
                assert take_turn("default", job, HOUR, **subject) is is_first, (job, subject)


def test_a_lane_is_announced_for_a_while_after_its_last_announcement():
    lane = (7, "slow jobs", -3, "shop.sms")
    announce_lane("default", lane)
    announce_lane("default", (7, "slow jobs", -3, ""))
    AnnouncedLane.objects.update(announced_at=F("announced_at") - 2 * HOUR)
    announce_lane("default", lane)
    assert announced_lanes("default", HOUR) == [lane]


def test_the_progress_of_a_queues_priority_never_goes_back():
    for sent_at in (1000.5, 2000.5, 1500.5):
        store_progress("default", "celery", 0, sent_at)
    assert read_progress("default", "celery", 0) == 2000.5
    assert read_progress("default", "celery", 1) == 0
