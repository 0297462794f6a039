"""Revealing the personal fields of an event from another service."""

import json
import os
from dataclasses import replace
from uuid import NAMESPACE_URL, uuid5

import pytest
from django.urls import reverse

from django_outbox.encryption.jwe import exported_jwk, seal_member, wrap
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.models import OutboxMessage
from tests.support.receiving import foreign, receive

pytestmark = pytest.mark.slow

THEIRS = Keyring.of("default", [Key.of("2026a", os.urandom(32))])


@pytest.mark.parametrize("event_id", ["order 7", uuid5(NAMESPACE_URL, "7").hex])
def test_a_field_is_revealed_with_the_senders_id_and_key(browse, settings, event_id):
    event = foreign(event_id=event_id)
    place = {"topic": event.topic, "message_id": event.canonical_event_id, "pointer": "/name"}
    token = seal_member('"Zyxwvut"', keyring=THEIRS, **place)
    receive(replace(event, body=json.dumps({"name": wrap(token)})))
    pk, client = OutboxMessage.objects.get().pk, browse("view", "reveal")
    reveal = reverse("admin:django_outbox_outboxmessage_reveal", args=[pk])
    assert "the key 2026a of /billing" in client.post(reveal).text

    exported = json.dumps(exported_jwk(THEIRS, event.topic))
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": {event.topic: exported}}
    assert "Zyxwvut" in client.post(reveal).text
    assert "Zyxwvut" not in client.get(reveal, follow=True).text
