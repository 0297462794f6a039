"""Keys and cancel(): arguments, privacy, unsupported setups and the test fixture."""

from __future__ import annotations

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import NotSupportedError, connection, transaction
from django.test.utils import CaptureQueriesContext, override_settings
from django.utils.crypto import salted_hmac

from django_outbox import Cancellation, KeyOutcome, Replace, Unique, cancel, enqueue
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import InvalidKey
from django_outbox.models import KeySecret, MessageKey, OutboxMessage
from django_outbox.signals import message_enqueued
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database, on_mongodb

pytestmark = pytest.mark.usefixtures("database")


def put(key, number=0):
    with transaction.atomic():
        return enqueue("invoice.changed", {"number": number}, key=key)


@pytest.mark.parametrize("max_wait", [0, -1, float("nan"), float("inf"), timedelta.max, "5", True])
def test_a_bad_max_wait_is_refused(max_wait):
    with pytest.raises((TypeError, ValueError), match="max_wait"):
        Replace("k", max_wait=max_wait)


def test_cancel_and_message_keys_refuse_invalid_arguments():
    for call in (cancel, lambda: cancel("x", key="k"), lambda: cancel(7), lambda: Unique(7)):
        with pytest.raises(TypeError):
            call()
    with pytest.raises(ValueError, match="UUID"):
        cancel("reminder:7")
    with pytest.raises(InvalidKey):
        put("a plain string")
    assert not OutboxMessage.objects.exists()


def test_only_a_successful_cancellation_is_truthy():
    assert [each for each in Cancellation if each] == [Cancellation.CANCELLED]


def test_the_name_of_a_key_never_reaches_the_database():
    key = Unique("ada@example.com \0 \ud800" * 100)
    with CaptureQueriesContext(connection) as queries:
        put(key)
        assert cancel(key=key)
    assert "example.com" not in repr([*queries, key])


def test_keys_survive_a_rotation_of_the_secret_key(settings):
    first, _ = put(Unique("a")), put(Unique("b"))
    settings.SECRET_KEY_FALLBACKS, settings.SECRET_KEY = [settings.SECRET_KEY], "another"
    assert put(Unique("a")).message_id == first.message_id
    assert cancel(key="b")
    settings.SECRET_KEY_FALLBACKS = []
    assert put(Unique("a")).key_outcome is KeyOutcome.DROPPED


@on_every_database
@pytest.mark.parametrize("has_keyring", [True, False])
def test_keys_survive_a_new_secret_key_without_a_fallback(settings, has_keyring):
    if not has_keyring:
        settings.OUTBOX_ENCRYPTION = {}
    first, _, _ = put(Unique("a")), put(Replace("b")), put(Unique("c"))
    assert ("$encrypted" in KeySecret.objects.get().secret) is has_keyring
    former, settings.SECRET_KEY = settings.SECRET_KEY, "another"
    assert put(Unique("a")).message_id == first.message_id
    assert put(Replace("b")).key_outcome is KeyOutcome.REPLACED
    assert cancel(key="c")
    latest = put(Replace("b"))
    settings.SECRET_KEY = former  # A process that has not been restarted yet.
    assert put(Unique("b")).message_id == latest.message_id


def test_a_copy_of_the_database_without_its_keys_is_told_what_to_do(settings):
    put(Unique("a"))
    settings.SECRET_KEY = "staging"
    settings.OUTBOX_ENCRYPTION = {}
    with pytest.raises(EncryptionError, match="delete that table's row"):
        put(Unique("b"))
    KeySecret.objects.all().delete()
    assert put(Unique("b")).key_outcome is KeyOutcome.NEW


@pytest.mark.parametrize("secret", ["the fallback", "the current one"])
def test_the_keys_that_earlier_releases_have_stored_are_found(settings, secret):
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "the current one", ["the fallback"]
    for name in "ab":  # The first call stores the secret.
        row = put(None)
        digest = salted_hmac(
            "django_outbox.message_key", f'[null, "{name}"]', secret, algorithm="sha256"
        )
        MessageKey.objects.create(
            digest=digest.hexdigest()[:32],
            message_id=row.message_id,
            waiting_since=row.created_at,
            used_at=row.created_at,
        )
        assert cancel(key=name)


@on_every_database
def test_a_later_keyring_encrypts_the_secret_of_the_keys(settings):
    with override_settings(OUTBOX_ENCRYPTION={}):
        put(Unique("a"))
    call_command("outbox_reencrypt", "django_outbox.keysecret", stdout=StringIO())
    assert "$encrypted" in KeySecret.objects.get().secret
    settings.SECRET_KEY = "another"
    assert cancel(key="a")


def test_message_enqueued_is_not_sent_for_a_message_that_unique_drops():
    seen = []

    def receiver(messages, **kwargs):
        seen.extend(each.payload["number"] for each in messages)

    message_enqueued.connect(receiver)
    try:
        put(Unique("k"), 1), put(Unique("k"), 2), put(Replace("k"), 3)
    finally:
        message_enqueued.disconnect(receiver)
    assert seen == [1, 3]


def test_a_debezium_route_refuses_keys_and_is_too_late_to_cancel(outbox_settings):
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    with pytest.raises(InvalidKey, match="Debezium"):
        put(Replace("k"))
    assert cancel(put(None)) is Cancellation.TOO_LATE


@on_mongodb
def test_mongodb_refuses_message_keys_and_cancel(database):
    with database.atomic():
        with pytest.raises(InvalidKey, match="MongoDB"):
            enqueue("invoice.changed", {}, key=Unique("k"))
        message = enqueue("invoice.changed", {})
    with pytest.raises(NotSupportedError, match="MongoDB"):
        cancel(message)
    Outbox().clear()


def test_the_fixture_does_not_count_cancelled_messages_as_enqueued():
    outbox = Outbox()
    first, second = put(Replace("k"), 1), put(Replace("k"), 2)
    assert outbox.assert_enqueued("invoice.changed", count=1) == second
    with pytest.raises(AssertionError, match=f"{first.message_id} .*{second.message_id}"):
        outbox.assert_enqueued("invoice.changed", {"number": 1})
    cancel(second)
    outbox.assert_nothing_enqueued()
    assert outbox.cancelled == [first, second]
    outbox.clear()
    assert put(Replace("k")).key_outcome is KeyOutcome.NEW
