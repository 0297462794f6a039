"""Real consumer processes move their dead letters to the table, and handle them after a requeue."""

import json
from io import StringIO

from django.core.management import call_command

from django_outbox.models import StoredDeadLetter
from tests.support.messages import received
from tests.support.plants import plant
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["plant", "workers"]


def test_a_celery_worker_moves_what_it_rejects_and_receives_it_again(
    database, plant, workers, outbox_settings
):
    outbox = {**plant.outbox, "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
    outbox_settings(**outbox)
    worker = workers.celery(outbox, plant.broker.url, plant.queue, "--concurrency", "1")
    message = received(body=json.dumps({"amount": 1}))
    plant.call(message, "no.such.task")
    dead = StoredDeadLetter.objects.filter(status="dead")
    wait_until(dead.exists, "it is in the table")
    first = dead.get()
    assert first.original_queue == plant.queue
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    wait_until(dead.exists, "it was rejected and moved again")
    assert dead.get().message_id == first.message_id
    assert worker.is_alive
