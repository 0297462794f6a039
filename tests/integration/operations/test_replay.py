from __future__ import annotations

from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.messages.selection import every_message
from django_outbox.relay.loop import Relay
from django_outbox.testing import ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.stored import in_flight, stored


@on_every_database
def test_a_published_message_goes_out_again_under_its_id(database):
    first, second = [stored(Status.PUBLISHED, aggregate=("t", "1")) for _ in range(2)]
    assert REPLAY.apply(every_message()).changed == 2
    publisher = ScriptedPublisher()
    Relay(publisher_for=lambda alias: publisher).drain()
    assert [message.id for message in publisher.received] == [first.message_id, second.message_id]
    first.refresh_from_db()
    assert (first.status, first.attempts) == (Status.PUBLISHED, 1)


@on_every_database
def test_only_the_published_are_replayed(database):
    for status in (Status.PENDING, Status.DEAD, Status.DISCARDED):
        stored(status)
    in_flight()
    before = list(OutboxMessage.objects.order_by("id").values())
    done = REPLAY.apply(every_message())
    assert (done.changed, done.in_flight, done.others) == (0, 1, 3)
    assert list(OutboxMessage.objects.order_by("id").values()) == before
