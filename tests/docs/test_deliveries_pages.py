"""The examples on the pages about several publishers and about operating deliveries."""

import io
import logging
import re
import shlex
from pathlib import Path

import pytest
from django.core.management import call_command

from django_outbox.conf import settings_problems
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import Destination
from tests.support.pages import section, set_up
from tests.support.ports import free_port
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

PAGES = Path(__file__).parents[2] / "docs/howto"


def settings_of_several_publishers(monkeypatch, url):
    [code] = re.findall(r"```python\n(.*?)```", (PAGES / "several-publishers.md").read_text(), re.S)
    namespace = {"INSTALLED_APPS": []}
    monkeypatch.setenv("OUTBOX_BROKER_URL", url)
    exec(set_up() + code, namespace)
    return namespace["OUTBOX"]


@pytest.mark.slow
def test_the_route_reaches_the_broker_and_the_consumers(
    database, settings, monkeypatch, rabbitmq, caplog, request
):
    for exchange in ("domain.events", "domain.events.dead"):
        request.addfinalizer(lambda name=exchange: rabbitmq.channel.exchange_delete(name))
    settings.OUTBOX = settings_of_several_publishers(monkeypatch, rabbitmq.url)
    call_command("outbox_topology", stdout=io.StringIO())
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == []
    queue = rabbitmq.queue("domain.events")
    handled = []
    with deployed(consumer("ledger", "product.*", handler=handled.append)):
        publish(1, topic="product.added")
        call_command("outbox_consume", "--relay", "--once", stdout=io.StringIO())
    assert len(handled) == rabbitmq.count(queue) == 1


def test_the_route_reaches_the_consumers_while_the_broker_is_down(database, settings, monkeypatch):
    url = f"amqp://guest:guest@127.0.0.1:{free_port()}/"
    settings.OUTBOX = settings_of_several_publishers(monkeypatch, url)
    assert settings_problems() == []
    with deployed(consumer("ledger", "product.*")):
        publish(1, topic="product.added")
    assert [(each.status, each.attempts) for each in to("broker")] == [("pending", 0)]
    assert to("ledger").due().count() == 1


def test_the_commands_do_what_the_page_says(database, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    headings = ("Requeue or discard failed messages", "Replay")
    requeue = "".join(section("recovery.md", heading) for heading in headings)
    requeue = re.sub(r".* --id .*", "", requeue)  # That id is made up.
    requeue = requeue.replace("invoice.paid", "order.cancelled")
    requeue = requeue.replace("invoice.issued", "order.placed").replace(".book_invoice", "")
    page = requeue + section("consumers.md", "Remove a consumer or a pattern")
    store_consumers([consumer("newsletter"), consumer("ledger", "order.#", "invoice.*")])
    publish(1)
    publish(2, topic="order.cancelled")
    end(to("ledger")[:1], "dead", error="ValueError")
    end(to("ledger")[1:], "dead", error="KeyError")
    with deployed(consumer("ledger"), consumer("reporting")):
        for line in re.findall(r"^\$ python manage.py (.+)$", page, re.MULTILINE):
            call_command(*shlex.split(line), stdout=io.StringIO())
    assert [each.status for each in to("ledger")] == ["pending", "discarded"]
    assert to("reporting").open().count() == 2
    stored = dict(Destination.objects.values_list("name", "patterns"))
    assert stored == {"ledger": ["order.#"], "reporting": ["order.#"]}
