"""A finished call leaves memory at once. The garbage collector counts objects, so large ones would pile up."""

import asyncio
import gc
import logging
from contextlib import suppress
from itertools import product

import pytest
from celery.exceptions import Ignore, Reject
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.durable.calls import storing
from django_outbox.exceptions import MessageTooLarge, PostponeMessage, RejectMessage
from tests.support.durable_shop import outcomes

pytestmark = pytest.mark.slow


SIZE = 40_000


def document(times=1):
    return "x" * SIZE * times


def has_document(owner):
    return any(
        len(each) >= SIZE
        if type(each) in (str, bytes)
        else not gc.is_tracked(each) and has_document(each)
        for each in gc.get_referents(owner)
    )


def kept_by_cycles(work):
    """Return the types of the objects that ``work()`` leaves to the garbage collector with a document."""
    logging.disable()  # pytest keeps the records.
    gc.freeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        work()
        gc.collect()
        return [type(each) for each in gc.garbage if has_document(each)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.unfreeze()
        logging.disable(logging.NOTSET)


def end(task, ending):
    if ending == "retry" and not task.request.retries:
        raise task.retry(countdown=0)
    if ending == "retry error":
        try:
            end(task, ValueError)
        except ValueError as error:
            raise task.retry(exc=error, countdown=0, max_retries=1) from error
    if ending == "postpone":
        raise PostponeMessage(60)
    if isinstance(ending, type):
        raise ending("no")


@pytest.mark.parametrize("way", ["alone", "committed", "rolled back", "async", "refused"])
def test_the_caller_keeps_no_call(durable, settings, way):
    archive = durable.task("shop.archive")(lambda text: None)
    if way == "refused":
        settings.OUTBOX = {**settings.OUTBOX, "MAX_MESSAGE_BYTES": 1000}

    async def from_loop():
        archive.delay(document())

    def call():
        if way == "async":
            asyncio.run(from_loop())
        elif way in ("alone", "refused"):
            with suppress(MessageTooLarge):
                archive.delay(document())
        else:
            with transaction.atomic():
                archive.delay(document())
                transaction.set_rollback(way == "rolled back")
        assert len(durable.shop.take()) == (way not in ("rolled back", "refused"))

    assert kept_by_cycles(call) == []


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(
    "ending",
    [
        "return",
        "large",
        "retry",
        "retry error",
        "postpone",
        "expire",
        "unknown",
        ValueError,
        Ignore,
        Reject,
    ],
)
def test_the_worker_keeps_no_call(durable, ending, atomic):
    @durable.task("shop.archive", bind=True, atomic=atomic)
    def archive(self, text):
        end(self, ending)

    def run():
        text = document(3 if ending == "large" else 1)
        archive.apply_async([text], expires=-1 if ending == "expire" else None)
        if ending == "unknown":
            del durable.app.tasks[archive.name]
        for message in durable.shop.take() * 2:
            durable.shop.answer(message)
        durable.work()

    assert kept_by_cycles(run) == []
    assert outcomes() not in ([], [("pending", "")])


@pytest.mark.parametrize(
    ("ending", "is_task"),
    [
        *product(["return", "postpone", ValueError, RejectMessage], [False, True]),
        ("retry", True),
        ("retry error", True),
    ],
)
def test_nobody_keeps_an_event(shop, ending, is_task):
    seen = []

    def handle(message):
        seen.append(len(message.payload["text"]))
        end(task, ending)

    task = (shop.task() if is_task else consumer("order.*", name="ledger"))(handle)
    shop.tick()

    def run():
        with transaction.atomic():
            enqueue("order.placed", {"text": document()})
        shop.work()

    assert kept_by_cycles(run) == []
    assert seen[0] == SIZE


def test_a_call_that_is_too_large_is_not_encrypted(durable, settings, monkeypatch):
    settings.OUTBOX = {**settings.OUTBOX, "MAX_MESSAGE_BYTES": 1000}
    monkeypatch.delattr(storing, "seal_member")
    with pytest.raises(MessageTooLarge, match=r"shop\.archive"):
        durable.task("shop.archive")(lambda text: None).delay(document())
