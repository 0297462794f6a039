"""django-celery-beat, which is installed only beside the versions of Django that it allows."""

import json
import sqlite3
from contextlib import closing

import pytest

from django_outbox.models import RelayProcess
from tests.support.threads import wait_until
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]

pytestmark = [pytest.mark.slow, pytest.mark.canary]


def test_the_database_scheduler_of_django_celery_beat_runs_the_relay_task(
    woken, database, tmp_path
):
    pytest.importorskip("django_celery_beat", reason="it does not allow this version of Django")
    settings = {
        "INSTALLED_APPS": [
            "django.contrib.contenttypes",
            "django.contrib.auth",
            "django_outbox",
            "django_celery_beat",
        ],
        "DATABASES": {
            "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/db"}
        },
        "ROOT_URLCONF": None,
    }
    more = {"CHILD_SETTINGS": json.dumps(settings)}
    broker = {"CHILD_BROKER": woken.app.conf.broker_url, "CHILD_QUEUE": woken.queue}
    assert (
        woken.workers.manage(woken.outbox, "migrate", "--skip-checks", **more, **broker).wait() == 0
    )
    woken.worker()
    scheduler = "--scheduler=django_celery_beat.schedulers:DatabaseScheduler"
    beat = woken.beat(scheduler, **more)
    wait_until(RelayProcess.objects.alive().exists, "the relay task has run", every=0.1)

    beat.kill()
    woken.outbox["CELERY"]["TICK"] = 40
    beat = woken.beat(scheduler, **more)
    intervals = """
        SELECT every FROM django_celery_beat_periodictask
        JOIN django_celery_beat_intervalschedule AS schedule ON schedule.id = interval_id
        WHERE task = 'django_outbox.tasks.relay'
    """
    with closing(sqlite3.connect(tmp_path / "db")) as stored:
        wait_until(
            lambda: stored.execute(intervals).fetchall() == [(40,)],
            "the entry has the new tick",
            every=0.1,
        )

        beat.kill()
        woken.beat(scheduler, CHILD_NO_TICKS="1", **more)
        wait_until(lambda: not stored.execute(intervals).fetchall(), "the entry is gone", every=0.1)
        assert stored.execute(intervals.replace("tasks.relay", "tasks.prune")).fetchall()
