"""A task is renamed as the guide describes, with real Celery workers and while events keep arriving."""

import json
import re
from threading import Event

import pytest

from django_outbox.models import Delivery, Destination
from tests.support.pages import section
from tests.support.threads import Worker, wait_until
from tests.support.woken import woken
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["woken", "workers"]
pytestmark = pytest.mark.thorough

PAGE = "howto/rename-a-consumer.md"
KEPT = dict(re.findall(r'(\w*name)="(.+)"', section(PAGE, "Keep the name")))
OLD, NEW = {"name": KEPT["consumer_name"]}, {"name": KEPT["name"]}
[RENAME] = re.findall(r"\$ python manage.py (.+)", section(PAGE, "Change the name"))
PAUSE, MERGE, RESUME = re.findall(r"\$ python manage.py (.+)", section(PAGE, "Merge two names"))


class Shop:
    """The project. Each of its processes gets the task's options in one release."""

    def __init__(self, woken):
        self.woken, self.sent, self.closed = woken, [], Event()

    def _code(self, task):
        return json.dumps({**task, "topics": ["points.earned"]})

    def worker(self, task):
        return self.woken.worker("--concurrency", "1", CHILD_TASK=self._code(task))

    def manage(self, task, line, status=0):
        woken = self.woken
        broker = {"CHILD_BROKER": woken.app.conf.broker_url, "CHILD_QUEUE": woken.queue}
        process = woken.workers.manage(
            woken.outbox, *line.split(), CHILD_TASK=self._code(task), **broker
        )
        assert process.wait() == status, process.text
        return process.text

    def sell(self):
        while not self.closed.wait(0.3):
            self.sent += self.woken.send("points.earned", {}, aggregate=("customer", 1))

    def catch_up(self, more=3):
        wanted = len(self.sent) + more

        def has_caught_up():
            self.woken.tick()
            return LedgerEntry.objects.count() >= wanted

        wait_until(has_caught_up, "the events are handled", every=1)

    def assert_every_effect_once(self):
        self.catch_up()
        self.closed.set()
        self.selling.result()
        self.catch_up(0)
        wait_until(lambda: not Delivery.objects.open().exists(), "nothing waits", every=0.2)
        assert [each.reference for each in LedgerEntry.objects.order_by("id")] == self.sent
        assert Destination.objects.filter(name__endswith="give_points").count() == 1


@pytest.fixture
def shop(woken):
    made = Shop(woken)
    made.old = made.worker(OLD)
    wait_until(Destination.objects.filter(**OLD).exists, "the task is stored", every=0.1)
    made.selling = Worker(made.sell)
    yield made
    made.closed.set()
    made.selling.result()


@pytest.mark.full
def test_the_advice_of_migrate_keeps_the_name(shop):
    assert f'consumer_name="{OLD["name"]}"' in shop.manage(NEW, "migrate", status=1)
    shop.manage(KEPT, "migrate")
    shop.worker(KEPT)
    shop.catch_up()
    shop.old.stop()
    shop.assert_every_effect_once()


@pytest.mark.full
def test_the_name_is_changed_between_the_old_and_the_new_workers(shop):
    shop.catch_up()
    shop.old.stop()
    shop.manage(NEW, RENAME)
    shop.manage(NEW, "migrate")
    shop.worker(NEW)
    shop.assert_every_effect_once()


@pytest.mark.full
def test_a_merge_changes_the_name(shop):
    shop.manage(NEW, f"outbox_consumers --add {NEW['name']}")
    shop.manage(NEW, "migrate")
    shop.manage(NEW, PAUSE)
    shop.worker(NEW)
    shop.catch_up()
    shop.old.stop()
    assert "both names" not in shop.manage(NEW, MERGE)
    shop.manage(NEW, RESUME)
    shop.assert_every_effect_once()
