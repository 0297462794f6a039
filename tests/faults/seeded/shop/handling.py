"""What all handlers do: fail as the event's ``fate`` says, or write an effect and enqueue a follow-up."""

import logging
import multiprocessing
import os
import random
import subprocess
import time
from datetime import timedelta
from pathlib import Path

from django.conf import settings
from django.db import close_old_connections, connection

from django_outbox import enqueue
from django_outbox.exceptions import PostponeMessage, RejectMessage
from tests.faults.seeded.options import MARKER
from tests.faults.seeded.shop.models import Change, Effect


class LogServer(logging.Handler):
    """A slow log handler whose lock stays taken after an interruption, as up to Python 3.12 any may."""

    def handle(self, record):
        self.acquire()
        time.sleep(0.001)
        self.release()


logger = logging.getLogger("shop")
logger.propagate = False
logger.addHandler(LogServer())


def handle(consumer, message):
    work(
        consumer, message.id, message.attempt, message.payload["fate"], message.payload["customer"]
    )


def misbehave(fate):
    """Do what ordinary code does to a worker. Except after a fork, the attempt must then fail."""
    if fate == "sleeping":
        time.sleep(3600)
    while fate == "computing":
        pass
    while fate == "logging":
        logger.info("A row was skipped.")
        time.sleep(0.001)
    if fate == "converting":
        subprocess.run(["sh", "-c", "sleep 3600; echo done"], check=True)
    if fate == "querying":
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT {'pg_' * (connection.vendor == 'postgresql')}sleep(3600)")
    if fate == "forking":
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[3600])
        child.start()
        child.terminate()
        child.join()
    if fate == "closing":
        close_old_connections()
        Effect.objects.exists()


def work(consumer, message_id, attempt, fate, customer):
    with Path(os.environ["SHOP_CALLS"]).open(
        "a"
    ) as calls:  # Unlike a row, this survives a rollback.
        calls.write(f"{consumer} {message_id} {attempt} {os.getpid()} {time.time():.3f}\n")
    if settings.SHOP.unruly:
        logger.info("Handling %s.", message_id)
    if customer != MARKER:
        raise RejectMessage("The customer was not decrypted.")
    # The effect comes first, so that a failure has something to roll back.
    Effect.objects.create(consumer=consumer, message_id=message_id)
    if fate == "rejected":
        raise RejectMessage("The event asks for it.")
    if fate == "failing" or (fate == "flaky" and attempt < 3):
        raise ValueError(f"{customer} cannot be served.")
    if fate == "postponed" and random.random() < 0.5:
        raise PostponeMessage(timedelta(seconds=0.2), "The event asks for it.")
    if attempt == 1 and consumer != "celery":
        misbehave(fate)
    # This gives a fault the chance to hit an open transaction.
    time.sleep(0.7 if random.random() < 0.01 else settings.SHOP.handler_seconds)
    if consumer not in ("notes", "audit") and random.random() < 0.3:
        note = enqueue("note.made", {"fate": "good", "customer": customer})
        Change.objects.create(message_id=note.message_id, topic="note.made", fate="good")
