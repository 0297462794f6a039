"""django-celery-beat, which is installed only beside the versions of Django that it allows."""

import json

import pytest

from django_outbox.models import RelayProcess
from tests.support.threads import wait_until
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]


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
    woken.beat("--scheduler", "django_celery_beat.schedulers:DatabaseScheduler", **more)
    wait_until(RelayProcess.objects.alive().exists, "the relay task has run", every=0.1)
