"""Publish the messages of a route that names several publishers, by creating deliveries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import ClassVar

from django.db import Error as DatabaseError

from django_outbox.deliveries.destinations import store_destinations
from django_outbox.deliveries.fan_out import fan_out, fan_out_alias
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.models import DestinationKind
from django_outbox.publishers.base import (
    InProcessPublisher,
    Outcome,
    Publisher,
    Receipt,
    creates_deliveries,
)
from django_outbox.publishers.database import fan_out_failed


class SeveralPublishers(InProcessPublisher):
    """A publisher for routes that send each message to several publishers.

    It contacts no broker. It writes deliveries for all of the route's publishers, and then confirms
    the message.

    A publisher that creates deliveries itself is called directly. Each other publisher gets one delivery, which
    a relay forwards to it later. Repeating a call creates no second delivery.
    """

    creates_deliveries: ClassVar[bool] = True

    def __init__(self, alias: str, options: Mapping[str, Publisher]) -> None:
        """Combine the publishers in ``options``, which are given by alias."""
        super().__init__(alias, options)
        self._direct = [each for each in options.values() if creates_deliveries(each)]
        self._forwarded = [name for name, each in options.items() if not creates_deliveries(each)]

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Create the deliveries of the messages, and return one receipt for each message."""
        answers = [self._create_forwarded(messages)] if self._forwarded else []
        answers += [publisher.publish(messages) for publisher in self._direct]
        by_id = [{receipt.message_id: receipt for receipt in each} for each in answers]
        receipts = []
        for message in messages:
            missing = Receipt(message.id, Outcome.FAILED, "a publisher returned no receipt")
            receipts.append(_common_receipt([each.get(message.id, missing) for each in by_id]))
        return receipts

    def _create_forwarded(self, messages: Sequence[Message]) -> list[Receipt]:
        wanted: dict[str, tuple[str, ...]] = dict.fromkeys(self._forwarded, ())
        try:
            alias = store_for(fan_out_alias()).database.alias
            stored = store_destinations(DestinationKind.PUBLISHER, wanted, using=alias)
            ids = [each.id for each in stored]
            fan_out(((message, ids) for message in messages), using=alias)
        except (DatabaseError, ImproperlyConfiguredOutbox) as error:
            return fan_out_failed(error, messages)
        return [Receipt(message.id, Outcome.CONFIRMED) for message in messages]


def combine(name: str, publishers: Mapping[str, Publisher]) -> Publisher:
    """Return one publisher that passes each message to all of these publishers, given by alias.

    ``name`` becomes the alias of the combined publisher. If several aliases refer to the same
    publisher object, as they do in ``Outbox.drain()``, that object gets each message only once. If
    there is only one object, it is returned itself.
    """
    distinct: dict[str, Publisher] = {}
    for alias, publisher in publishers.items():
        if not any(publisher is each for each in distinct.values()):
            distinct[alias] = publisher
    return SeveralPublishers(name, distinct) if len(distinct) > 1 else distinct.popitem()[1]


def _common_receipt(receipts: Sequence[Receipt]) -> Receipt:
    """Return the receipt for a message, given the receipts of all publishers of its route.

    Publishers that report the message as unroutable are ignored, unless all of them do. The message
    is confirmed if all the other publishers have confirmed it. Otherwise the result is the first
    ``BROKER_DOWN`` receipt, or else the first other failure.
    """
    # Most events for a broker have no local consumer, so one publisher that accepts them is enough.
    wanted = [each for each in receipts if not each.is_unroutable]
    if not wanted:
        return replace(receipts[0], reason="; ".join(each.reason for each in receipts))
    failed = [each for each in wanted if each.outcome is not Outcome.CONFIRMED]
    outages = [each for each in failed if each.outcome is Outcome.BROKER_DOWN]
    return (outages or failed or wanted)[0]
