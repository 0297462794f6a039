"""Each Django task has its own replies to a message."""

import pytest
from django.db import transaction

from django_outbox import reply
from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.django_tasks import non_atomic
from django_outbox.models import OutboxMessage
from tests.support.receiving import foreign
from tests.support.tasks import task

pytestmark = pytest.mark.slow

ORDER = foreign(aggregate=7)


@task
def pack():
    reply(ORDER, "step.done", {})


@task
@non_atomic
def ship():
    reply(ORDER, "step.done", {})


def test_two_tasks_can_send_equal_replies_and_neither_repeats_its_own(run):
    consumer("step.done", name="billing")(lambda message: None)
    store_consumers()
    with transaction.atomic():
        for each in (pack, ship, pack, ship):
            each.enqueue()
    run()
    assert OutboxMessage.objects.filter(topic="step.done").count() == 2
