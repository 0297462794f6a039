"""``migrate`` warns that the previous release's relays do not know a new topic in ``SEND_TO``."""

import re
import shlex
from io import StringIO

import pytest
from celery import Celery
from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.models import WakeUpCount
from tests.support.databases import on_every_database
from tests.support.end_migrate import end_migrate

app = Celery("sender", set_as_current=False, fixups=[])


@pytest.fixture
def deploy(database, outbox_settings):
    """Return a function that changes ``SEND_TO``."""
    WakeUpCount.objects.all().delete()

    def send_to(**queues):
        outbox_settings(CELERY={"APP": f"{__name__}:app", "SEND_TO": queues})

    return send_to


@on_every_database
def test_only_a_topic_that_the_queue_did_not_get_is_reported_and_only_once(deploy):
    deploy(billing=["order.*"], shipping=["order.placed"])
    assert end_migrate() == ""
    deploy(billing=["order.paid"], shipping=["order.placed", "order.cancelled"], audit=["#"])
    warnings = re.findall(r"WARNING: SEND_TO now sends (.*) to the queue (\S+)\.", end_migrate())
    assert warnings == [("'order.cancelled'", "'shipping'"), ("'#'", "'audit'")]
    assert end_migrate() == ""


def test_a_topic_is_reported_again_after_a_rollback(deploy):
    for _ in range(2):
        deploy()
        assert end_migrate() == ""
        deploy(shipping=["order.cancelled"])
        assert "'order.cancelled'" in end_migrate()


@pytest.mark.parametrize("entry", [list, lambda topics: dict.fromkeys(topics, "shipping.ship")])
def test_the_printed_replay_sends_what_an_old_relay_has_left_out(deploy, rabbitmq, entry):
    app.conf.broker_url = rabbitmq.url
    billing, shipping = (rabbitmq.queue(rabbitmq.exchange()) for _ in range(2))
    old = {billing: entry(["order.*"]), shipping: entry(["order.placed"])}
    new = old | {shipping: entry(["order.placed", "order.cancelled"])}
    deploy(**old)
    end_migrate()
    deploy(**new)
    [replay] = re.findall(r"manage.py (.*)", end_migrate())
    with transaction.atomic():
        enqueue("order.cancelled", {})
        enqueue("order.paid", {})

    deploy(**old)
    call_command("outbox_relay", "--once", stdout=StringIO())
    assert (rabbitmq.count(billing), rabbitmq.count(shipping)) == (2, 0)

    deploy(**new)
    call_command(*shlex.split(replay), stdout=StringIO())
    assert (rabbitmq.count(billing), rabbitmq.count(shipping)) == (2, 1)
