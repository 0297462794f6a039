from __future__ import annotations

import pytest
from django.core.cache import caches
from django.db import connections, transaction

from django_outbox import Message
from django_outbox.consumers import Consumer, Mode, Processed, process_once
from django_outbox.models import ProcessedMessage
from tests.support.databases import on_every_database
from tests.support.messages import received

LOCMEM = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": "seen"}
REDIS = "django.core.cache.backends.redis.RedisCache"
MEMCACHED_LIMIT = 250  # characters of a key


class Broken(Exception):
    pass


def seen(handled: list[Message], name: str = "mirror") -> Consumer:
    return Consumer(name=name, mode=Mode.SEEN, handler=handled.append)


@pytest.fixture(params=["table", "locmem", "redis"])
def kept_in(request, settings, database):
    """The record of this test: the table, or one of Django's caches."""
    cache = LOCMEM
    if request.param == "redis":
        cache = {"BACKEND": REDIS, "LOCATION": request.getfixturevalue("redis_server").url}
    settings.CACHES = {"default": LOCMEM, "seen": cache}
    where = "table" if request.param == "table" else "cache"
    settings.OUTBOX = {**settings.OUTBOX, "CONSUMERS": {"SEEN_IN": where, "CACHE": "seen"}}
    yield request.param
    caches["seen"].clear()


def test_in_seen_mode_a_message_is_handled_once_and_its_duplicates_are_skipped(kept_in):
    handled: list[Message] = []
    message = received()
    happened = [process_once(seen(handled), message) for _ in range(3)]
    assert happened == [Processed.HANDLED, Processed.DUPLICATE, Processed.DUPLICATE]
    assert handled == [message]
    assert ProcessedMessage.objects.exists() is (kept_in == "table")


def test_a_message_whose_handler_raises_is_not_recorded_as_seen(kept_in):
    def fail(message: Message) -> None:
        raise Broken

    message = received()
    with pytest.raises(Broken):
        process_once(Consumer(name="mirror", mode=Mode.SEEN, handler=fail), message)
    assert process_once(seen([]), message) is Processed.HANDLED


def test_each_consumer_has_its_own_record_of_seen_messages(kept_in):
    message = received()
    process_once(seen([], "one"), message)
    assert process_once(seen([], "two"), message) is Processed.HANDLED


def test_the_cache_keys_of_seen_messages_are_valid_for_memcached(settings, database):
    settings.CACHES = {"default": LOCMEM}
    settings.OUTBOX = {**settings.OUTBOX, "CONSUMERS": {"SEEN_IN": "cache"}}
    process_once(seen([], "a name with spaces, ü and " + "x" * 70), received())
    (key,) = caches["default"]._cache
    assert len(key) < MEMCACHED_LIMIT
    assert all(33 <= ord(character) < 127 for character in key)


@on_every_database
def test_the_handler_runs_outside_of_any_transaction(database):
    open_while_handling: list[bool] = []

    def look(message: Message) -> None:
        open_while_handling.append(connections["default"].in_atomic_block)

    process_once(Consumer(name="mirror", mode=Mode.SEEN, handler=look), received())
    assert open_while_handling == [False]


@on_every_database
def test_the_record_of_a_seen_message_rolls_back_with_the_callers_transaction(database):
    message = received()
    with transaction.atomic():
        process_once(seen([]), message)
        transaction.set_rollback(True)
    assert process_once(seen([]), message) is Processed.HANDLED


@on_every_database
def test_concurrent_duplicates_may_both_run_in_seen_mode_and_leave_one_inbox_row(database):
    message = received()
    inner: list[Processed] = []

    def handle(outer: Message) -> None:
        inner.append(process_once(seen([]), message))

    process_once(Consumer(name="mirror", mode=Mode.SEEN, handler=handle), message)
    assert inner == [Processed.HANDLED]
    assert ProcessedMessage.objects.count() == 1
