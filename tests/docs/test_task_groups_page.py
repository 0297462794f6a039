"""The recipes for groups of tasks and for progress, with workers that are killed at random moments."""

import sys
from contextlib import contextmanager

import psycopg
import pytest

from tests.support import forks
from tests.support.pages import Reader, section
from tests.support.small_project import RUN, SETTINGS, small_project
from tests.support.tasks import PACKAGE
from tests.support.threads import wait_until

pytestmark = pytest.mark.thorough

OUTBOX = """
TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend", "QUEUES": []}}
OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}},
    "LEASE": 3,
    "CONFIRM_TIMEOUT": 1,
    "CONSUMERS": {"MAX_ATTEMPTS": 100, "BACKOFF_BASE": 0.01, "BACKOFF_CAP": 0.1},
}
"""
MODELS = """
class Done(models.Model):
    what = models.TextField()
"""
#: The first attempts of some tasks kill their worker: before, during or after the commit.
PRICES = """
import os, random, signal, threading
from pathlib import Path

from django_outbox.deliveries import grace
from django_outbox.exceptions import RejectMessage
from shop.models import Done

grace.GRACE = 3.0  # The test only waits for the leases of killed workers.


def record(what, is_killed):
    Done.objects.create(what=what)
    if is_killed and not Path(f"killed {what}").exists():
        Path(f"killed {what}").touch()
        threading.Timer(random.uniform(0, 0.008), os.kill, [os.getpid(), signal.SIGKILL]).start()


def update(product_id):
    if product_id < 0:
        raise RejectMessage("no such product")
    record(f"product {product_id}", product_id % 10 == 7 and product_id < 50)


def publish(missing):
    record(f"published without {missing}", True)
"""
#: The page describes these steps under "Show progress".
STEPS = """
@task
def update_in_steps(group_id, product_ids):
    now, later = product_ids[:100], product_ids[100:]
    for product_id in now:
        prices.update(product_id)
    PriceUpdate.objects.filter(pk=group_id).update(remaining=len(later))
    if later:
        update_in_steps.enqueue(group_id, later)
    else:
        finish.enqueue(group_id)
"""
START = """
from shop.models import PriceUpdate
from shop.tasks import start, update_in_steps

start(range(40))
start([])
start([-1, -2])
steps = PriceUpdate.objects.create(total=250, remaining=250)
update_in_steps.enqueue(steps.pk, [47, *range(101, 350)])
"""
#: The delayed calls of ``watch`` become due too, and must do nothing.
AN_HOUR_PASSES = """
from django_outbox.models import OutboxMessage
from django.utils import timezone

OutboxMessage.objects.pending().update(available_at=timezone.now())
"""


@contextmanager
def workers(project):
    command = "$ outbox_consume --relay --processes 2"
    with (project.directory / "workers.log").open("w") as log:
        process = forks.Popen(
            [sys.executable, "-c", RUN, command],
            cwd=project.directory,
            env=project.env,
            stdout=log,
            stderr=log,
        )
    try:
        yield
    finally:
        process.terminate()
        process.wait(120)


@pytest.mark.full
def test_each_member_and_each_final_task_takes_effect_once(tmp_path, django_db_blocker):
    with django_db_blocker.unblock(), small_project(tmp_path, "postgresql") as project:
        project.env["APPS"] = "django_outbox,shop"
        project.write("settings.py", f"{SETTINGS}del OUTBOX_ENCRYPTION\n{OUTBOX}")
        project.write("shop/prices.py", PRICES)
        page = section("howto/django-tasks.md", "Run a task when others have finished")
        Reader(tmp_path).do(page.replace("django.tasks", PACKAGE).replace("minutes=1", "seconds=1"))
        project.write("shop/models.py", (tmp_path / "shop/models.py").read_text() + MODELS)
        project.write("shop/tasks.py", (tmp_path / "shop/tasks.py").read_text() + STEPS)
        project.run("$ makemigrations shop", "$ migrate", START)
        with psycopg.connect(project.env["DATABASE_URL"], autocommit=True) as database:

            def values(query):
                return sorted(value for (value,) in database.execute(query))

            def have_finished():
                return all(values("SELECT is_finished FROM shop_priceupdate"))

            with workers(project):
                wait_until(have_finished, "every group has finished", 0.1, 240)
            project.run(AN_HOUR_PASSES, "$ outbox_consume --relay --once")
            products = [f"product {each}" for each in (*range(40), 47, *range(101, 350))]
            published = ["published without 0"] * 3 + ["published without 2"]
            assert values("SELECT what FROM shop_done") == sorted(products + published)
            assert values("SELECT remaining FROM shop_priceupdate") == [0, 0, 0, 2]
    assert len(list(tmp_path.glob("killed *"))) == 7
