"""Deliberate bugs in the package, which show that the oracle notices violations.

Each function patches the package in every process of a schedule that names it in ``mutations``.
"""

import itertools

from django.db import DatabaseError

from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.celery_workers.events.intake import Intake
from django_outbox.databases import database_for
from django_outbox.deliveries import fan_out
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.durable.worker import attempt, settling
from django_outbox.durable.worker.atomic import TaskTransaction
from django_outbox.durable.worker.line import Line
from django_outbox.webhooks.outgoing import publisher
from django_outbox.webhooks.outgoing.declarations import OwnerKey


def settle_before_handler():
    """Mark a delivery as done before its handler runs, so that a crash or a retry loses the effect."""
    start = DatabaseSource.start

    def start_and_finish(self, items):
        start(self, items)
        for item in items:
            self._store.finish([item.handle.delivery])

    DatabaseSource.start = start_and_finish
    DatabaseSource.ack_in_transaction = lambda self, items, using: True


def ack_before_commit():
    """Acknowledge an event when it arrives, so that it is lost if the reader dies before its commit."""
    ack = AmqpDelivery.ack
    decode = Intake.add

    def ack_and_decode(self, delivery):
        ack(delivery)
        decode(self, delivery)

    Intake.add = ack_and_decode
    AmqpDelivery.ack = lambda self: None


def return_unstored():
    """Give the events back to RabbitMQ whenever they cannot be stored, which counts as a delivery."""
    store = Intake._store_first

    def store_or_return(self):
        try:
            store(self)
        except DatabaseError:
            subscription = self._unstored[0].received.subscription
            self._unstored.clear()
            subscription.call(lambda: subscription._channel.basic_nack(0, multiple=True))
            raise

    Intake._store_first = store_or_return


def no_inbox():
    """Treat every message as new, so that a replay repeats its effect."""
    type(database_for("default")).insert_new = lambda self, consumer, rows: True


def no_order():
    """Give each delivery its own ordering key, so that later events overtake one that is retried."""
    keys = itertools.count()
    fan_out.ordering_key = lambda *aggregate: next(keys)


def repeat_every_call():
    """Run an interrupted durable task again, although it has not allowed that."""
    attempt._may_repeat = lambda task, why: True


def no_transaction():
    """Run a durable task in autocommit although it has ``atomic=True``."""
    TaskTransaction.call = lambda self, run, function: function()


def no_next_steps():
    """Settle a durable call without storing the next step of its chain."""
    store = settling._store_success
    settling._store_success = lambda lease, message, ended, is_first: store(
        lease, message, ended, is_first=False
    )


def always_ahead():
    """Let limited and ordered calls overtake the others for as long as there are any."""
    Line.must_yield = lambda self: False


def wrong_owner():
    """Send every webhook to the endpoints of the account 0."""
    publisher.owner_of = lambda message, tenant: OwnerKey("", "0")
