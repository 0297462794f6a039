"""Numbers in a payload arrive unchanged. On MySQL, but not on MariaDB, that takes special SQL."""

import json
import random
from uuid import UUID

import pytest
from django.db import connection, transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.databases import compat
from django_outbox.encryption.scanning.bulk_update import Change, update_rows
from django_outbox.exceptions import InvalidMessageId, InvalidPayload
from django_outbox.models import OutboxMessage
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database

pytestmark = on_every_database

_random = random.Random(1)
NUMBERS = {
    "integers": [20 * 10**18 + 1, 2**64, 2**64 - 1, -(2**63) - 1, 10**65 - 1, 1 - 10**65, 7],
    "floats": [
        1.0,
        0.1,
        5e-324,
        *(_random.random() * 10**n for n in range(-30, 15) for _ in "abcd"),
    ],
    "others": {
        "": [None, True, False, [], {}],
        "%s {x} '\\": '"1e+5" %s \N{GRINNING FACE} \\',
        "n": "1",
    },
}


def exactly(value):
    """Unlike the values themselves, their texts tell 1 from 1.0 and from True."""
    return json.dumps(value, sort_keys=True)


@pytest.mark.parametrize("payload", [NUMBERS, 2**64 + 1, 0.9999999999999999], ids=type)
def test_numbers_are_published_unchanged(database, payload):
    with transaction.atomic():
        enqueue_many([Event("a.b", {"n": 1}), Event("a.b", payload, headers={"h": "1"})])
    Relay().drain()
    assert exactly([each.payload for each in locmem.outbox]) == exactly([{"n": 1}, payload])
    assert locmem.outbox[1].headers == {"h": "1"}


def test_numbers_survive_a_rewrite_of_the_payload(database):
    with transaction.atomic():
        saved, updated, batched, plain = (enqueue("a.b", {}) for _ in range(4))
    saved.payload = NUMBERS
    saved.save(update_fields=["payload"])
    OutboxMessage.objects.filter(pk=updated.pk).update(payload=NUMBERS)
    changes = [Change(batched.pk, (NUMBERS,)), Change(plain.pk, ({"n": "\N{GRINNING FACE}"},))]
    update_rows([OutboxMessage._meta.get_field("payload")], changes, "default")
    found = list(OutboxMessage.objects.order_by("id").values_list("payload", flat=True))
    assert exactly(found) == exactly([NUMBERS] * 3 + [{"n": "\N{GRINNING FACE}"}])


def test_a_huge_integer_is_stored_exactly_or_refused(database):
    huge = [10**65 + 1]
    with transaction.atomic():
        if connection.vendor == "mysql" and not compat.is_mariadb(connection):
            with pytest.raises(InvalidPayload, match="65"):
                enqueue_many([Event("a.b", 1), Event("a.b", huge)])
            assert not OutboxMessage.objects.exists()
        else:
            enqueue("a.b", huge)
            assert OutboxMessage.objects.get().payload == huge


@pytest.mark.parametrize("byte", [0x00, 0x01, 0x80, 0x81])
def test_any_128_bits_are_stored_as_an_id_or_refused_by_name(database, byte):
    odd = UUID(bytes=bytes([1, 2, 3, 4, 5, 6, 0xC0, 7, byte, 8, 9, 10, 11, 12, 13, 14]))
    refusals = []
    with transaction.atomic():
        try:
            enqueue_many([Event("order.placed", {}), Event("order.placed", {}, message_id=odd)])
        except InvalidMessageId as error:
            refusals.append(error)
    if refusals:
        assert compat.is_mariadb(connection)
        assert byte in {0x01, 0x80}
        assert refusals[0].position == 1
        assert "uuid5" in str(refusals[0])
        assert not OutboxMessage.objects.exists()
    else:
        assert OutboxMessage.objects.latest("id").message_id == odd
