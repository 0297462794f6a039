"""A worker says so if this package cannot be installed in it, or in a process that it spawns."""

import pytest

from tests.support.small_project import SETTINGS, small_project

pytestmark = [pytest.mark.slow, pytest.mark.canary]

APP = """
from celery import Celery
from django_outbox.contrib.celery import OutboxTask, add_periodic_tasks, send_through_outbox

app = Celery("shop", broker="memory://")
add_periodic_tasks(app)
send_through_outbox(app)


def report(given):
    task = given.tasks["django_outbox.tasks.prune"]
    print("child:", given is app, given.conf.task_time_limit, task.retry.__func__ is OutboxTask.retry)
"""
WORKER = "import shop; shop.app.WorkController(pool_cls='solo'); print('started')"
SPAWN = """
import billiard, shop

shop.app.conf.task_time_limit = 7
child = billiard.get_context("spawn").Process(target=shop.report, args=[shop.app])
child.start()
child.join()
"""


def run(folder, celery, *steps, fails=False):
    with small_project(folder, "sqlite", "django_outbox") as project:
        project.write("settings.py", f"{SETTINGS}OUTBOX = {{'CELERY': {celery}}}")
        project.write("shop.py", APP)
        return project.run(*steps, fails=fails)


@pytest.mark.parametrize("durable", [{}, {"DURABLE": ["#"]}])
def test_a_failure_is_logged_and_stops_only_a_worker_with_durable_tasks(tmp_path, durable):
    printed = run(tmp_path, {"APP": "gone:app", **durable}, WORKER, fails=bool(durable))
    assert "cannot be installed in this worker" in printed
    assert "gone:app" in printed
    assert printed.endswith("started\n") is not bool(durable)


def test_a_durable_inbox_without_a_task_ends_with_the_error_in_its_settings(tmp_path):
    celery = {"APP": "shop:app", "RECEIVE_FROM": ["invoices"], "DURABLE_INBOX": True, "TIK": 1}
    printed = run(tmp_path, celery, WORKER, fails=True)
    assert "['TIK'] is not a setting" in printed.splitlines()[-1]


@pytest.mark.parametrize("named", [{}, {"APP": "shop:app"}])
def test_a_spawned_process_gets_the_app_itself_or_a_copy_with_a_warning(tmp_path, named):
    printed = run(tmp_path, named, WORKER, SPAWN)
    assert f"child: {bool(named)} 7 True" in printed
    assert ("gets a copy" in printed) is not bool(named)
