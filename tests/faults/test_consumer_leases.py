"""A handler that outlives an outage of the database gets time to renew its lease."""

import time
from datetime import timedelta

import pytest

from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery
from tests.support.databases import on_postgresql
from tests.support.deliveries import SETTINGS
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until
from tests.support.woken import woken
from tests.support.workers import SHIPPED_GRACE, workers

__all__ = ["woken", "workers"]

pytestmark = on_postgresql

TIMES = {"LEASE": 3, "CONFIRM_TIMEOUT": 0.5, "POLL_INTERVAL": (0.1, 0.2)}


@pytest.fixture(params=["celery", "outbox_consume"])
def start(request, woken):
    """Return a function that starts a worker which reaches the database through a proxy."""
    woken.outbox |= TIMES
    woken.outbox["CELERY"]["TICK"] = 1

    def start(proxy):
        more = {"database": {"HOST": "127.0.0.1", "PORT": proxy.port}, **SHIPPED_GRACE}
        if request.param == "celery":
            return woken.worker("--concurrency=1", "--prefetch-multiplier=1", **more)
        outbox = {**SETTINGS, **TIMES}
        return woken.workers.outbox_consume(outbox, "--relay", **more)

    return start


@pytest.mark.full
@pytest.mark.parametrize(
    "rival",
    ["notices nothing"]
    + [pytest.param(each, marks=pytest.mark.deep) for each in ("is cut off", "starts meanwhile")],
)
def test_a_handler_is_taken_over_only_if_its_worker_stays_away(
    woken, start, database, tmp_path, rival
):
    server = database.connection.settings_dict
    address = server["HOST"], int(server["PORT"] or 5432)
    with TcpProxy(*address) as own, TcpProxy(*address) as other:
        start(own)
        [slow] = woken.send("invoice.issued", {"do": "wait", "file": str(tmp_path / "released")})
        woken.diary.wait_for("handling", slow)
        row = Delivery.objects.filter(message_id=slow)
        token, ended = row.get().lease_token, row.filter(lease_expires_at__lt=DatabaseNow())
        if rival != "starts meanwhile":
            start(other)
            woken.diary.wait_for("handled", *woken.send("invoice.issued", {}))
        for proxy in [own] if rival == "notices nothing" else [own, other]:
            proxy.refuse(), proxy.cut()
        if rival == "starts meanwhile":
            start(other)
        wait_until(ended.exists, "the lease has ended")
        if rival != "notices nothing":
            other.accept()
        woken.diary.wait_for("handled", *woken.send("invoice.issued", {}))
        time.sleep(0.5)  # The rival has every chance to take the delivery.
        own.accept()
        wait_until(lambda: not ended.exists(), "the lease is renewed")
        assert row.get().lease_token == token

        own.refuse(), own.cut()
        woken.diary.wait_for("handling", slow, times=2)
        (tmp_path / "released").touch()
        wait_until(row.filter(status="done").exists, "the rival has handled the event")


@pytest.mark.deep
def test_a_handler_that_holds_the_gil_keeps_its_lease(woken):
    woken.outbox |= TIMES
    woken.worker("--concurrency=1")
    woken.diary.wait_for("handling", *woken.send("invoice.issued", {"do": "freeze"}))
    first = Delivery.objects.get()
    later = first.lease_expires_at + timedelta(seconds=TIMES["LEASE"])
    wait_until(Delivery.objects.filter(lease_expires_at__gt=later).exists, "it has been renewed")
    assert Delivery.objects.get().lease_token == first.lease_token
