"""Store a verified webhook in the outbox, and turn the stored message into what a consumer receives."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from hashlib import sha256
from typing import Any
from uuid import uuid7

from django.utils.datastructures import CaseInsensitiveMapping

from django_outbox.consumers.registry import consumers_for
from django_outbox.context import fitted
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers, stored_consumers
from django_outbox.deliveries.renames import ConsumerMayBeRenamed, have_common_topic
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import DecryptionFailed, KeyDestroyed
from django_outbox.encryption.jwe import is_wrapper
from django_outbox.event_types.sealing import CONTENT
from django_outbox.exceptions import InvalidReceivedPayload
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.messages import Message
from django_outbox.messages.routing import INCOMING_WEBHOOKS, Kind, fitting_topic
from django_outbox.producer.packed import read_document, write_document
from django_outbox.tenants import current_tenant, scope_of
from django_outbox.webhooks.incoming.models import ReceivedWebhook
from django_outbox.webhooks.incoming.senders import Sender
from django_outbox.webhooks.incoming.verifiers import parse_json


@dataclass(frozen=True, kw_only=True)
class IncomingWebhook(Message):
    """The message that a consumer of an ``incoming-webhook`` topic receives.

    ``body`` is the JSON text that the sender sent, or the fields of its form as JSON. ``payload``
    is its parsed value, and ``event_id`` is the sender's id of the event. ``id`` identifies the message
    in the outbox.
    """

    sender: str
    """The name of the service that sent the webhook, which is its key in
    ``OUTBOX_WEBHOOKS["INCOMING"]``.
    """
    account: str = field(default="", repr=False)
    """The account whose secret signed the webhook, which is a key of the dict that ``SECRETS_FROM``
    returned, as text. It is empty if one of ``SECRETS`` signed the webhook.
    """
    event_type: str
    """The type of the event, such as ``invoice.paid``."""
    request_headers: Mapping[str, str] = field(repr=False)
    """The HTTP request headers that were stored with the webhook, such as
    ``X-Shopify-Shop-Domain``.

    ``Verifier.kept_headers`` says which are stored. Names are case-insensitive.
    """

    @cached_property
    def payload(self) -> Any:
        """The webhook's JSON body, parsed into Python objects."""
        return parse_json(self.body)

    @property
    def canonical_event_id(self) -> str:
        """The outbox's message id as text. Events that a consumer enqueues use it as their
        causation id.
        """
        return str(self.id)

    @property
    def unbound_id(self) -> None:
        """Always None for an incoming webhook.

        For other messages, this can be a second id under which they are recorded in
        the inbox. A webhook never has one.
        """


def store_webhook(
    sender: Sender,
    account: str,
    event_id: str,
    event_type: str,
    body: str,
    headers: Mapping[str, str],
) -> bool:
    """Store a verified webhook in the outbox and return True, or return False for a duplicate.

    ``event_id`` is recorded in the same transaction, so that duplicates can be recognised. Each
    tenant, sender and account has its own ids. ``account`` is the key under which ``SECRETS_FROM``
    returned the secret that signed the webhook, or an empty string for one of ``SECRETS``.

    If another request is storing the same event, this function waits for its outcome.
    """
    __traceback_hide__ = True
    database, ring, message_id = database_for(outbox_alias()), keyring(), uuid7()
    # The sender chooses only the last words, so it cannot produce a topic of the project or of another sender.
    topic = fitting_topic(INCOMING_WEBHOOKS, sender.name, fitting_topic(event_type) or "unknown")
    # The digest is stored, so its derivation must never change.
    identity = [scope_of(current_tenant()), sender.name, account, event_id]
    digest = sha256(json.dumps(identity).encode()).hexdigest()
    content = {
        "account": account,
        "id": event_id,
        "type": event_type,
        "headers": dict(headers),
        "body": body,
    }
    _store_consumers_of(topic)

    received = ReceivedWebhook.objects.using(database.alias)

    def store() -> None:
        __traceback_hide__ = True
        with database.transaction():
            received.create(
                digest=digest,
                sender=sender.name,
                message_id=message_id,
                expires_at=DatabaseNow() + sender.remember_for,
            )
            write_document(
                database,
                Kind.INCOMING_WEBHOOK,
                topic,
                content,
                ring=ring,
                public={"sender": sender.name},
                message_id=message_id,
                correlation_id=fitted(event_id),
            )

    with unless_stored(received.filter(digest=digest)):
        database.retrying(store)
        return True
    return False


def read_webhook(message: Message) -> IncomingWebhook:
    """Decrypt a webhook that is stored in the outbox, and return it as consumers receive it.

    Raise ``InvalidReceivedPayload`` if the message can never be decrypted, or does not have the
    encrypted form in which ``webhook_view()`` stores webhooks.
    """
    __traceback_hide__ = True
    if isinstance(message, IncomingWebhook):
        return message
    if not isinstance(message.payload, dict) or not is_wrapper(message.payload.get(CONTENT)):
        raise InvalidReceivedPayload(message.topic, 1, "it was not stored by a webhook view")
    try:
        content = read_document(message)
    except (DecryptionFailed, KeyDestroyed) as error:
        raise InvalidReceivedPayload(message.topic, 1, f"{type(error).__name__}: {error}") from None
    common = {each.name: getattr(message, each.name) for each in fields(Message)}
    return IncomingWebhook(
        **{**common, "body": content["body"], "event_id": content["id"]},
        sender=message.topic.split(".")[1],
        account=content["account"],
        event_type=content["type"],
        request_headers=CaseInsensitiveMapping(content["headers"]),
    )


def _store_consumers_of(topic: str) -> None:
    """Store the consumers that ``migrate`` has not stored yet, because a relay drops a webhook that has none."""
    consumers = consumers_for(topic)
    if not consumers:
        return
    try:
        store_consumers(consumers)
    except ConsumerMayBeRenamed:
        # A web process may lack some consumers, so the verdict is left to migrate and the workers.
        stored = stored_consumers().values_list("patterns", flat=True)
        if not any(have_common_topic(patterns, [topic]) for patterns in stored):
            raise
