"""Support for the events of other services in the test helpers ``Outbox.receive()`` and ``drain()``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.conf import has_receive_setting, outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import outbox_for_tenant
from django_outbox.databases.parking import IS_DUE
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.receiving import Arrival, DurableInbox
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, DestinationKind, OutboxMessage, OutboxMessageQuerySet
from django_outbox.producer.received import refuse_unstorable
from django_outbox.publishers.local import LocalPublisher
from django_outbox.tenants import tenant_of
from django_outbox.testing.simulation import Recorder


def store_received(message: Message, task: str) -> None:
    """Store the event as a reader does. With ``task``, it has arrived in a Celery message."""
    __tracebackhide__ = True
    if not has_receive_setting():
        raise ImproperlyConfiguredOutbox(
            "receive() needs OUTBOX['CELERY']['RECEIVE_FROM']. To test a receiver without it, pass"
            " make_message(…, source=…) to the task or to process_once()."
        )
    refuse_unstorable(message)
    queue = outbox_settings().celery.receive_from[0]
    arrival = Arrival(message, queue, _consumer_of(task) if task else "")
    outbox = outbox_for_tenant(tenant_of(message))
    if outbox is None:
        raise LookupError(
            "Only tenants have an outbox, so call receive() while a tenant is active."
        )
    with outbox.served():
        store_consumers(using=outbox.database)
        inbox = DurableInbox(outbox.database)
        while not inbox.store([arrival]):
            pass


def _consumer_of(task: str) -> str:
    from django_outbox.brokers.celery.task import consumer_task_named  # It needs Celery.

    found = consumer_task_named(task, outbox_settings().celery.app)
    if found is None:
        raise LookupError(f"The Celery app has no consumer task with the name {task!r}.")
    return found.for_deliveries.name


def has_received() -> bool:
    """Return whether the durable inbox has stored an event in the current outbox."""
    return has_receive_setting() and _received().exists()


def prepare_received(recorder: Recorder) -> None:
    """Give the waiting events to new consumers, report the others, and simulate delivery problems.

    The simulation calls the consumers directly, so the inbox skips the deliveries afterwards.
    """
    store_consumers()
    inbox = DurableInbox(outbox_alias())
    while inbox.release_waiting():
        pass
    for each in _open_deliveries(DestinationKind.UNHANDLED):
        recorder.failures.append(
            f"  {each.topic} {each.message_id} was received, but no consumer handles its topic"
        )
    if recorder.is_simulating:
        _simulate(recorder)


def _simulate(recorder: Recorder) -> None:
    by_name = {each.name: each for each in all_consumers()}
    consumers: dict[UUID, list[Consumer]] = defaultdict(list)
    new = _open_deliveries(DestinationKind.CONSUMER).filter(
        IS_DUE, attempts=0, destination__name__in=by_name
    )
    for message_id, name in new.values_list("message_id", "destination__name"):
        consumers[message_id].append(by_name[name])
    simulation = replace(recorder, publisher=_PublisherOfDeliveries(consumers))
    simulation.publish(messages_of(_received().filter(message_id__in=consumers).order_by("id")))
    simulation.deliver_held()


class _PublisherOfDeliveries(LocalPublisher):
    """Calls the consumers that have a delivery of a message, instead of those of its topic."""

    def __init__(self, consumers: Mapping[UUID, Sequence[Consumer]]) -> None:
        super().__init__("local", {})
        self._consumers = consumers

    def consumers_of(self, message: Message) -> Sequence[Consumer]:
        return [each for each in self._consumers[message.id] if each.accepts(message)]


def _received() -> OutboxMessageQuerySet:
    return OutboxMessage.objects.using(outbox_alias()).filter(kind=Kind.RECEIVED)


def _open_deliveries(kind: DestinationKind) -> QuerySet[Delivery]:
    ids = _received().values("message_id")
    deliveries = Delivery.objects.using(outbox_alias()).open()
    return deliveries.filter(destination__kind=kind, message_id__in=ids).order_by("id")
