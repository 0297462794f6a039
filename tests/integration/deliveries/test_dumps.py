"""The output of ``dumpdata`` loads into a database in which ``migrate`` has given consumers other ids."""

import pytest
from django.core.management import call_command
from django.db import IntegrityError, transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import Destination, OutboxMessage
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.deliveries import book, booked, consume, send
from tests.support.tables import empty_tables

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]
APPS = ["django_outbox", "django_outbox_encryption", "django_outbox_webhooks"]


def dump_and_migrate(path, *flags):
    """Dump a waiting delivery, and give its consumer's id to another one in the emptied database."""
    consumer("order.placed", name="ledger")(book)
    [ledger] = store_consumers()
    send(1)
    Relay().drain()
    call_command("dumpdata", *APPS, *flags, output=path, verbosity=0)
    empty_tables("default")
    consumer("order.*", name="audit")(lambda message: book(message, "audit"))
    Destination.objects.create(pk=ledger.pk, name="audit", patterns=["order.*"])
    Destination.objects.create(pk=ledger.pk + 1, name="ledger", patterns=["order.placed"])


@on_every_database
@pytest.mark.parametrize("flags", [(), ("--natural-primary", "--natural-foreign")])
def test_deliveries_keep_their_consumer_and_newer_consumers_stay_subscribed(tmp_path, flags):
    dump_and_migrate(path := str(tmp_path / "dump.json"), *flags)
    for _ in range(2):
        call_command("loaddata", path, verbosity=0)
    send(2)
    Relay().drain()
    consume()
    assert (booked(), booked("audit")) == ([1, 2], [2])


def test_a_consumer_that_has_deliveries_is_not_replaced(tmp_path):
    dump_and_migrate(path := str(tmp_path / "dump.json"))
    send(2)
    Relay().drain()
    with pytest.raises(IntegrityError, match="newly migrated"):
        call_command("loaddata", path, verbosity=0)


@on_every_database
@pytest.mark.parametrize("form", ["json", "xml"])
def test_every_kind_of_payload_survives(tmp_path, form):
    payloads, path = [None, "text", 0, [], {"a": None}], str(tmp_path / f"dump.{form}")
    with transaction.atomic():
        for each in payloads:
            enqueue("order.placed", each)
    call_command("dumpdata", *APPS, format=form, output=path, verbosity=0)
    empty_tables("default")
    call_command("loaddata", path, verbosity=0)
    assert [each.payload for each in OutboxMessage.objects.order_by("id")] == payloads
