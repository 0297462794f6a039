"""A task that can fail, and the commands that take its calls back and bring them back."""

import pytest

from tests.support.durable_shop import book

TASK = "--task=shop.pay"
DISCARD = ("outbox_discard", TASK, "--status=pending", "--status=dead", "--reason=OPS-31")
RESTORE = ("outbox_requeue", TASK, "--status=discarded")
REPLAY = ("outbox_replay", TASK, "--consumer=celery-tasks", "--force")


@pytest.fixture
def pay(durable):
    @durable.task("shop.pay", is_down=False)
    def pay(amount):
        if pay.is_down:
            raise ConnectionError
        book(amount)

    return pay
