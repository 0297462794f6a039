"""A project with durable tasks, whose wake-ups the test runs itself."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from celery.backends.cache import _DUMMY_CLIENT_CACHE
from celery.worker import state

from django_outbox.conf import outbox_settings, with_durable_route
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import share_connections
from django_outbox.deliveries.grace import GRACE
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable import matching
from django_outbox.durable.calls import bypass, once
from django_outbox.durable.worker import claiming
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.relay.loop import Relay
from tests.support.inline_worker import InlineWorker
from tests.testapp.models import LedgerEntry


class Crash(BaseException):
    """Stands for the end of a process."""


class Durable:
    def __init__(self, shop, settings):
        self.shop, self.app, self._settings = shop, shop.app, settings
        self.app.conf.update(result_backend="cache+memory://")
        self.configure(DURABLE=["#"])
        self.worker, answer = InlineWorker(self.app), shop.answer
        shop.answer = lambda message: self.worker.receive(message) or answer(message)

    def configure(self, **keys):
        """Replace ``OUTBOX["CELERY"]``, except for its ``APP``."""
        celery = {"APP": self._settings.OUTBOX["CELERY"]["APP"], **keys}
        self._settings.OUTBOX = {**self._settings.OUTBOX, "CELERY": celery}

    def task(self, name, base=None, **options):
        def declare(function):
            function.__name__ = function.__name__.strip("<>").replace("lambda", "task")
            return self.app.task(name=name, base=base, shared=False, lazy=False, **options)(
                function
            )

        return declare

    def work(self, queue=""):
        """Answer the wake-ups, except for those with a countdown. Return the other messages' tasks."""
        others = []
        while messages := self.shop.take(queue):
            for each in messages:
                if not each.headers["task"].startswith("django_outbox."):
                    others.append(each.headers["task"])
                elif not each.headers["eta"]:
                    self.shop.answer(each)
        return others

    def later(self, queue=""):
        """Let all countdowns, delays and leases end, lose all envelopes, and work."""
        past = DatabaseNow() - timedelta(milliseconds=10)
        OutboxMessage.objects.pending().update(available_at=past)
        Delivery.objects.open().update(available_at=past)
        Delivery.objects.exclude(lease_expires_at=None).update(lease_expires_at=past)
        Relay(settings=with_durable_route(outbox_settings())).drain()
        store_for().take_over(Delivery.objects.all())
        Delivery.objects.update(offered_at=None)
        self.app.tasks["django_outbox.tasks.relay"].apply(throw=True)
        return self.work(queue)


def outcomes():
    """Return the status and the cause of each delivery."""
    return list(Delivery.objects.order_by("id").values_list("status", "last_cause"))


def book(amount):
    LedgerEntry.objects.create(amount=amount)


def booked():
    return list(LedgerEntry.objects.order_by("pk").values_list("amount", flat=True))


@pytest.fixture
def durable(shop, settings, monkeypatch):
    monkeypatch.setattr(matching, "_stored", {})
    monkeypatch.setattr(bypass, "_names", set())
    monkeypatch.setattr(once, "_logged", set())
    # After two slow searches on a busy machine, the tick in later() would leave its search out.
    monkeypatch.setattr(
        "django_outbox.celery_workers.passes.answering._SHORTEST_SPACING", float("inf")
    )
    # run_jobs() does not wait, so only the delay of the keeper's job stands for the grace period.
    monkeypatch.setattr(
        "django_outbox.celery_workers.passes.searching.grace", SimpleNamespace(GRACE=GRACE)
    )
    monkeypatch.setattr("django_outbox.deliveries.grace.GRACE", 0.0)
    _DUMMY_CLIENT_CACHE.clear()
    monkeypatch.setattr("celery._state._tls.current_app", shop.app, raising=False)
    claiming.pauses_of.cache_clear()
    yield Durable(shop, settings)
    share_connections(0)
    state.reset_state()
