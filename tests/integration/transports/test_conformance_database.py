"""The conformance suite on the database transport."""

from contextlib import ExitStack, closing, contextmanager
from unittest import mock

import pytest
from django.db import InterfaceError, connection, transaction

from django_outbox import enqueue
from django_outbox.consumers.registry import isolated_registry, register_declared
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.relay.loop import Relay
from django_outbox.testing import TransportConformance
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS
from tests.support.ports import free_port
from tests.support.threads import PATIENCE

pytestmark = pytest.mark.slow


@on_every_database
class TestDatabase(TransportConformance):
    keeps_order = True
    timeout = PATIENCE

    @pytest.fixture(autouse=True)
    def transport(self, database, outbox_settings, request):
        outbox_settings(**SETTINGS, LEASE=600)
        self.is_draining = request.node.name.startswith("test_draining_")
        with isolated_registry(), ExitStack() as self.cleanup:
            yield

    def subscribe(self, consumer):
        register_declared(consumer)
        store_consumers()

    def publish(self, messages):
        for message in messages:
            with transaction.atomic():
                row = enqueue(
                    message.topic,
                    message.payload,
                    message_id=message.id,
                    aggregate=(message.aggregate_type, message.aggregate_id)
                    if message.is_ordered
                    else None,
                    correlation_id=message.correlation_id,
                    headers=message.headers,
                    on_conflict="ignore",
                )
            if row is None:  # as a relay does that was killed before it could mark the message
                DatabasePublisher("default", {}).publish([message])
        Relay().drain()

    def publish_malformed(self):
        """The message of a delivery is missing."""
        with transaction.atomic():
            enqueue(self.topic, {})
        Relay().drain()
        OutboxMessage.objects.all().delete()

    def create_source(self, consumer):
        leased = Delivery.objects.filter(lease_token__isnull=False)
        leased.update(lease_expires_at=DatabaseNow())  # The previous worker has ended.
        dispatcher = PollingClaimer(store_for("default"), [consumer])
        dispatcher.is_draining = self.is_draining  # As outbox_consume --once sets it.
        return DatabaseSource(self.cleanup.enter_context(closing(dispatcher)))

    def crash(self, source):
        source._release_lost = lambda: None

    def dead_letters(self):
        dead = Delivery.objects.filter(status=Status.DEAD)
        return [(str(each.message_id), each.last_error) for each in dead]

    def refusing_writes(self):
        return connection.execute_wrapper(refuse)

    def outage(self):
        if connection.vendor == "sqlite":
            pytest.skip("SQLite has no server that could be down")
        return server_down()


@contextmanager
def server_down():
    connection.close()
    with mock.patch.dict(connection.settings_dict, HOST="127.0.0.1", PORT=free_port()):
        yield


def refuse(execute, sql, params, many, context):
    if Delivery._meta.db_table in sql:
        raise InterfaceError("the connection is closed")
    return execute(sql, params, many, context)
