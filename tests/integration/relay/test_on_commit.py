"""``OUTBOX["PUBLISH_ON_COMMIT"]``: while one develops, events arrive right after the commit."""

import logging

import pytest
from django.db import transaction

from django_outbox import Event, cancel, enqueue, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import OutboxMessage
from django_outbox.relay import on_commit
from django_outbox.relay.on_commit import publish_on_commit
from django_outbox.signals import message_enqueued
from tests.support.databases import on_every_database
from tests.support.transactions import managed_by_hand

LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


@pytest.fixture
def developing(database, outbox_settings, settings):
    """``DEBUG`` and the setting are on, as in a developer's process, which has no consumers yet."""
    outbox_settings(PUBLISH_ON_COMMIT=True, PUBLISHERS=LOCAL)
    settings.DEBUG = True
    publish_on_commit()
    with isolated_registry():
        yield settings
    message_enqueued.disconnect(dispatch_uid=on_commit.__name__)


def statuses():
    return [*OutboxMessage.objects.order_by("id").values_list("status", flat=True)]


@on_every_database
def test_events_and_the_events_that_their_handlers_enqueue_are_handled_after_the_commit(developing):
    arrived = []

    @consumer("a.first", name="first")
    def first(message):
        arrived.append(message.topic)
        enqueue("a.second", {})

    @consumer("a.second", name="second")
    def second(message):
        arrived.append(message.topic)

    with transaction.atomic():
        enqueue("a.first", {})
        enqueue("a.first", {})
        assert arrived == []
    assert sorted(arrived) == ["a.first", "a.first", "a.second", "a.second"]
    assert statuses() == ["published"] * 4


def test_an_event_is_published_on_commit_of_a_manual_transaction(developing):
    consumer("a.first", name="first")(print)
    with managed_by_hand():
        enqueue("a.first", {})
    assert statuses() == ["published"]


def test_a_failing_consumer_is_logged_and_raises_nothing_in_the_code_that_committed(
    developing, caplog
):
    @consumer("a.first", name="first")
    def first(message):
        raise ValueError

    caplog.set_level(logging.WARNING, "django_outbox")
    with transaction.atomic():
        enqueue("a.first", {})
    assert statuses() == ["pending"]
    assert "consumer_failed" in [record.event for record in caplog.records]


def test_an_event_that_is_rolled_back_is_not_published(developing):
    with transaction.atomic():
        enqueue("a.first", {})
        transaction.set_rollback(True)
    assert statuses() == []


def test_publish_on_commit_does_nothing_without_debug(developing):
    developing.DEBUG = False
    with transaction.atomic():
        enqueue("a.first", {})
    assert statuses() == ["pending"]


def test_the_other_events_are_published_if_the_first_is_cancelled(developing):
    consumer("a.first", name="first")(lambda message: None)
    with transaction.atomic():
        cancel(enqueue_many([Event("a.first", {}), Event("a.first", {})])[0])
    assert statuses() == ["discarded", "published"]
