"""A forced replay makes the requests of ``once_outside()`` again only if the operator asks for that."""

from datetime import timedelta
from io import StringIO
from uuid import NAMESPACE_URL, uuid5

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import Found, consumer, find_call, once_outside, same_key_again
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.exceptions import CallRefused, OutcomeUnknown
from django_outbox.models import ExternalCall, OutboxMessage
from django_outbox.operations.prune import prune
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database
from tests.support.tenants import HOOK, tenant

REPEAT = "--repeat-requests"


class Shop:
    def __init__(self):
        self.keys = []
        self.request_errors = []
        self.later_errors = []

    def request(self, key):
        self.keys.append(key)
        if self.request_errors:
            raise self.request_errors.pop()
        return len(self.keys)

    def pay(self, message):
        once_outside(message, self.request, look_up=same_key_again)
        if self.later_errors:
            raise self.later_errors.pop()

    def place(self, **options):
        with transaction.atomic():
            row = enqueue("order.placed", {}, **options)
        work()
        return row.message_id


@pytest.fixture
def shop(database, outbox_settings):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER}})
    made = Shop()
    with isolated_registry():
        consumer("order.placed", name="pay", mode="seen")(made.pay)
        yield made


def work(attempts=1):
    for _ in range(attempts):
        Outbox().make_due()
        Outbox().drain(allow_failures=True)


def replay(*options):
    output = StringIO()
    call_command("outbox_replay", "--all", "--consumer=pay", "--force", *options, stdout=output)
    return output.getvalue()


def test_the_preview_says_whether_requests_are_repeated(shop):
    assert "once_outside" not in replay("--dry-run")
    shop.place()
    assert f"add {REPEAT}" in replay("--dry-run")
    assert "are made again" in replay("--dry-run", REPEAT)
    replay()
    work()
    assert len(shop.keys) == 1
    with pytest.raises(CommandError, match="--force"):
        call_command("outbox_replay", "--all", "--consumer=pay", REPEAT)


@on_every_database
@pytest.mark.parametrize("message_id", [None, uuid5(NAMESPACE_URL, "order 1")])
def test_each_replay_has_one_new_key_for_all_its_attempts(shop, message_id):
    placed = shop.place(message_id=message_id)
    shop.request_errors = [TimeoutError]
    shop.later_errors = [ValueError]
    replay(REPEAT)
    assert find_call(placed, consumer="pay") == Found(1)
    work(attempts=3)
    replay(REPEAT)
    work()
    first, timed_out, second, third = shop.keys
    assert timed_out == second
    assert len({first, second, third}) == 3
    assert find_call(placed, consumer="pay") == Found(4)


def test_a_discarded_repeat_is_not_left_for_the_next_replay(shop):
    shop.place()
    replay(REPEAT)
    call_command("outbox_discard", "--all", "--consumer=pay", "--status=pending", "--reason=x")
    replay()
    work()
    assert len(shop.keys) == 1


def test_a_refused_repeat_does_not_hide_the_first_request(shop):
    placed = shop.place()
    shop.request_errors = [CallRefused]
    replay(REPEAT)
    work()
    with pytest.raises(OutcomeUnknown):
        find_call(placed, consumer="pay")
    assert find_call(placed, consumer="pay", look_up=Found) == Found(shop.keys[0])


def test_the_request_of_a_tenant_is_repeated(shop, settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"), transaction.atomic():
        placed = enqueue("order.placed", {}).message_id
    work()
    replay(REPEAT)
    work()
    assert len(set(shop.keys)) == 2
    with tenant("acme"):
        assert find_call(placed, consumer="pay") == Found(2)


def test_pruning_keeps_the_record_of_a_repeated_request(shop):
    placed = shop.place()
    replay(REPEAT)
    work()
    shop.place()
    OutboxMessage.objects.all().delete()
    ExternalCall.objects.update(updated_at=DatabaseNow() - timedelta(days=400))
    assert prune().external_calls == 1
    assert find_call(placed, consumer="pay", look_up=Found) == Found(2)
