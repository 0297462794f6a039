"""Three relays that are killed at random enqueue every occurrence exactly once."""

import json
import random
import signal
import sys
from contextlib import ExitStack
from datetime import datetime

import pytest

from tests.support import forks, services
from tests.support.small_project import SETTINGS, small_project
from tests.support.threads import wait_until

EVERY = 2
PROJECT = """
INSTALLED_APPS = ["django_outbox", *INSTALLED_APPS]
OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}}
"""
# The first relay that reaches the step for which the test has left a file kills itself there.
SCHEDULES = f"""
import os, signal
from django.db import transaction
from django_outbox import Event
from django_outbox.schedules import schedule
from django_outbox.signals import message_enqueued

def reach(step):
    try:
        os.remove(step)
    except FileNotFoundError:
        return
    os.kill(os.getpid(), signal.SIGKILL)

def build(scheduled_for):
    reach("before")
    return Event("clock.ticked", {{}})

def enqueued(**kwargs):
    assert transaction.get_connection().in_atomic_block
    reach("inside")
    transaction.on_commit(lambda: reach("after"))

message_enqueued.connect(enqueued)
schedule("tick", event=build, every={EVERY})
"""
TIMES = """
import json
from django_outbox.models import OutboxMessage
print(json.dumps([each.headers["outbox-scheduled-for"] for each in OutboxMessage.objects.all()]))
"""


@pytest.mark.parametrize(
    "vendor",
    ["postgresql", *(pytest.param(each, marks=pytest.mark.deep) for each in ("mysql", "sqlite"))],
)
def test_every_occurrence_is_enqueued_exactly_once(tmp_path, database, vendor):
    if url := {"postgresql": services.POSTGRESQL_URL, "mysql": services.MYSQL_URL}.get(vendor):
        services.require(url, vendor)
    steps = ["before", "inside", "after", "anywhere"]
    random.shuffle(steps)
    with small_project(tmp_path, vendor, "shop") as project:
        project.write("settings.py", SETTINGS + PROJECT)
        project.write("shop/outbox_schedules.py", SCHEDULES)
        project.run("$ migrate")
        logs = []

        def start():
            logs.append(log := tmp_path / f"{len(logs)}.log")
            with log.open("w") as output:
                command = [sys.executable, "-m", "django", "outbox_relay"]
                relay = forks.Popen(command, cwd=tmp_path, env=project.env, stderr=output)
            stack.callback(relay.wait)
            stack.callback(relay.kill)
            return relay

        def have_started():
            return all("The relay is running" in each.read_text() for each in logs)

        def wait_for_occurrence():
            def count():
                return sum(each.read_text().count("was enqueued") for each in logs)

            before = count()
            wait_until(lambda: count() > before, "an occurrence is enqueued")

        with ExitStack() as stack:
            relays = [start() for _ in range(3)]
            for step in steps:
                wait_until(have_started, "three relays are running")
                if step == "anywhere":
                    random.choice(relays).kill()
                else:
                    (tmp_path / step).touch()
                wait_until(lambda: any(each.poll() for each in relays), "a relay is killed")
                assert {each.returncode for each in relays} == {None, -signal.SIGKILL}
                # The others must take over before a new relay starts.
                wait_for_occurrence()
                relays[:] = [start() if each.returncode else each for each in relays]
            wait_until(have_started, "three relays are running")
            for relay in relays:
                relay.terminate()
            assert [each.wait() for each in relays] == [0, 0, 0]
        found = sorted(
            int(datetime.fromisoformat(each).timestamp()) for each in json.loads(project.run(TIMES))
        )
    assert len(found) >= len(steps)
    assert found == list(range(found[0], found[-1] + 1, EVERY)), steps
    assert not any("ERROR" in each.read_text() for each in logs)
