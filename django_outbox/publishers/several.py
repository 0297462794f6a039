"""Publish the messages of a route that names several publishers, by creating deliveries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import ClassVar
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.deliveries.destinations import store_destinations
from django_outbox.deliveries.fan_out import fan_out, fan_out_alias
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message
from django_outbox.messages.routing import Routes
from django_outbox.models import Destination, DestinationKind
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

    def __init__(
        self, alias: str, options: Mapping[str, Publisher], routes: Routes | None = None
    ) -> None:
        """Combine the publishers in ``options``, which are given by alias.

        With ``routes``, each message goes only to those that its own route names.
        """
        super().__init__(alias, options)
        self._publishers = options
        self._routes = routes
        self._direct: list[Publisher] = []
        self._forwarded: list[str] = []
        for name, publisher in _distinct(options).items():
            if creates_deliveries(publisher):
                self._direct.append(publisher)
            else:
                self._forwarded.append(name)

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Create the deliveries of the messages, and return one receipt for each message."""
        answers = defaultdict[UUID, list[Receipt]](list)
        for receipt in self._create_forwarded(messages):
            answers[receipt.message_id].append(receipt)
        for publisher in self._direct:
            own = [message for message in messages if self._gets(publisher, message)]
            if not own:
                continue
            by_id = {receipt.message_id: receipt for receipt in publisher.publish(own)}
            for message in own:
                missing = Receipt(message.id, Outcome.FAILED, "a publisher returned no receipt")
                answers[message.id].append(by_id.get(message.id, missing))
        return [_common_receipt(answers[message.id]) for message in messages]

    def _gets(self, publisher: Publisher, message: Message) -> bool:
        route = self._routes.route_for(message.topic) if self._routes else None
        if route is None:
            return True
        return any(self._publishers[alias] is publisher for alias in route.publishers)

    def _create_forwarded(self, messages: Sequence[Message]) -> list[Receipt]:
        if not self._forwarded:
            return []
        wanted: dict[str, tuple[str, ...]] = dict.fromkeys(self._forwarded, ())
        try:
            alias = store_for(fan_out_alias()).database.alias
            stored = store_destinations(DestinationKind.PUBLISHER, wanted, using=alias)
            pairs = [(message, self._ids_for(message, stored)) for message in messages]
            fan_out(pairs, using=alias)
        except (DatabaseError, ImproperlyConfiguredOutbox) as error:
            return fan_out_failed(error, messages)
        return [Receipt(message.id, Outcome.CONFIRMED) for message, ids in pairs if ids]

    def _ids_for(self, message: Message, stored: Sequence[Destination]) -> list[int]:
        return [
            destination.id
            for destination in stored
            if self._gets(self._publishers[destination.name], message)
        ]


def combined_publishers(
    routes: Routes, publishers: Mapping[str, Publisher]
) -> dict[str, Publisher]:
    """Return one combined publisher for each route with several publishers, by the route's ``target``.

    If several aliases refer to the same publisher object, as they do in ``Outbox.drain()``, that
    object gets each message only once. If a target has only one object, it is returned itself.
    """
    combined: dict[str, Publisher] = {}
    targets = {route.target for route in routes.routes if route.is_fanned_out}
    for target in targets:
        own = Routes(tuple(route for route in routes.routes if route.target == target))
        members = {alias: publishers[alias] for alias in own.publishers}
        if len(_distinct(members)) == 1:
            combined[target] = members[own.publishers[0]]
        else:
            is_shared = any(route.shared_target for route in own.routes)
            combined[target] = SeveralPublishers(target, members, routes if is_shared else None)
    return combined


def _distinct(publishers: Mapping[str, Publisher]) -> dict[str, Publisher]:
    distinct: dict[str, Publisher] = {}
    for alias, publisher in publishers.items():
        if not any(publisher is known for known in distinct.values()):
            distinct[alias] = publisher
    return distinct


def _common_receipt(receipts: Sequence[Receipt]) -> Receipt:
    """Return the receipt for a message, given the receipts of all publishers of its route.

    Publishers that report the message as unroutable are ignored, unless all of them do. The message
    is confirmed if all the other publishers have confirmed it. Otherwise the result is the first
    ``BROKER_DOWN`` receipt, or else the first other failure.
    """
    # Most events for a broker have no local consumer, so one publisher that accepts them is enough.
    wanted = [receipt for receipt in receipts if not receipt.is_unroutable]
    if not wanted:
        return replace(receipts[0], reason="; ".join(receipt.reason for receipt in receipts))
    failed = [receipt for receipt in wanted if receipt.outcome is not Outcome.CONFIRMED]
    if not failed:
        return wanted[0]
    outages = [receipt for receipt in failed if receipt.outcome is Outcome.BROKER_DOWN]
    return outages[0] if outages else failed[0]
