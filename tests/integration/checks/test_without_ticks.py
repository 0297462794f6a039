"""``add_periodic_tasks(app, ticks=False)``."""

import pytest

from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.slow

APP = """
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop", broker="memory://")
add_periodic_tasks(app, ticks=False)
"""
SCHEDULE = """
from datetime import timedelta
from django_outbox import Event
from django_outbox.schedules import schedule

schedule("nightly", every=timedelta(days=1), event=Event("day.ended", {}))
"""
OWN_ENTRY = """
app.conf.beat_schedule["slow"] = {"task": "django_outbox.tasks.relay", "schedule": 60}
"""
BEAT = """
from celery import beat, signals
from shop import app

app.loader.init_worker()
service = beat.Service(app, scheduler_cls=beat.Scheduler)
signals.beat_init.send(sender=service)
print("entries:", *(each for each in service.scheduler.schedule if "outbox" in each))
"""
WITH_APP = "OUTBOX = {'CELERY': {'APP': 'shop:app'}}\n"


@pytest.mark.parametrize(
    ("configured", "code", "warning"),
    [
        pytest.param(WITH_APP, "", "", id="nothing needs them"),
        pytest.param(WITH_APP, SCHEDULE, "these schedules: nightly", id="schedule"),
        pytest.param(WITH_APP, SCHEDULE + OWN_ENTRY, "", id="own entry"),
        pytest.param("", "", "publishes no messages", id="no APP"),
        pytest.param("SILENCED_SYSTEM_CHECKS = ['django_outbox.W215']", "", "", id="silenced"),
    ],
)
def test_beat_only_prunes_and_warns_if_the_ticks_are_needed(tmp_path, configured, code, warning):
    with small_project(tmp_path, "sqlite", "django_outbox") as project:
        project.write("settings.py", SETTINGS + configured)
        project.write("shop.py", APP + code)
        printed = project.run("import shop", "$ check", BEAT)
    assert "entries: django_outbox.tasks.prune\n" in printed
    assert "W211" not in printed
    if warning:
        assert printed.count(warning) == 2  # From the check and from beat.
    else:
        assert "django_outbox.W215" not in printed
