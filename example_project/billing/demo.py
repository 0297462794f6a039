"""Follow a message step by step, and print the tables after each step.

Nothing printed here is made up: every line is read from the database after the fact, or is what the
library returned. It can be run as often as you like; each run adds its own invoices, and one key.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from io import StringIO
from unittest.mock import patch

from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import ExpressionWrapper, F, Model, TextField
from django.test import override_settings
from django.utils.http import urlsafe_base64_decode

from django_outbox import Message
from django_outbox.consumers import Processed, process_once
from django_outbox.consumers.registry import consumers_for
from django_outbox.databases import supports_deliveries
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, Status
from django_outbox.publishers.base import Receipt
from django_outbox.publishers.registry import publisher_for
from django_outbox.relay.loop import Relay
from django_outbox.relay.runner import drain_with_consumers
from example_project.billing.models import Customer, Invoice
from example_project.billing.samples import TAX_ID, draft
from example_project.billing.services import issue_invoice, record_payment
from example_project.database import transaction
from example_project.keys import rotate_development_key
from example_project.ledger.models import Entry

Say = Callable[[str, str], object]


class ChangedOurMind(Exception):
    """Raised by the demo to roll a transaction back."""


def migrate(say: Say) -> None:
    """Bring the database up to date."""
    recorder = MigrationRecorder(connection)
    before = len(recorder.applied_migrations())
    call_command("migrate", verbosity=0)
    now = len(recorder.applied_migrations())
    say("database", f"{settings.DATABASES['default']['NAME']} ({connection.display_name})")
    say("migrated", f"{now - before} migrations applied, {now} in all")


def commit(say: Say) -> OutboxMessage:
    """Issue an invoice, which writes the change and its event in one transaction."""
    invoice = issue_invoice(draft().pk)
    invoice.refresh_from_db()
    message = _last_event(invoice)
    say("committed", f"invoice {invoice}: {invoice.state}, {invoice.total} {invoice.currency}")
    whose = f"{message.aggregate_type} {message.aggregate_id}, sequence {message.sequence}"
    say("enqueued", f"{message.message_id}: {message.topic} of {whose}")
    say("", f"{_short(message)}: {message.status}, attempts {message.attempts}")
    return message


def roll_back(say: Say) -> None:
    """Issue another invoice, and then roll the transaction back."""
    other = draft()
    say("before", _counts())
    try:
        with transaction.atomic():
            issue_invoice(other.pk)
            say("inside", _counts())
            raise ChangedOurMind
    except ChangedOurMind:
        say("rolled back", _counts())


def relay(say: Say) -> list[Message]:
    """Run the relay and the consumers until nothing is due, and return the messages that were sent."""
    publisher = publisher_for("default")
    publish = publisher.publish
    sent: list[Message] = []

    def watched(messages: Sequence[Message]) -> Sequence[Receipt]:
        for message in messages:
            row = OutboxMessage.objects.get(message_id=message.id)
            lease = f"leased by {row.leased_by} until {row.lease_expires_at:%H:%M:%S} UTC"
            say("claimed", f"{_short(row)}: {row.status}, attempts {row.attempts}, {lease}")
        sent.extend(messages)
        return publish(messages)

    with patch.object(publisher, "publish", watched):
        _run_relay()
    for message in sent:
        row = OutboxMessage.objects.get(message_id=message.id)
        at = f" at {row.published_at:%H:%M:%S} UTC" if row.published_at else ""
        say(row.status, f"{_short(row)}: {row.status}{at}, attempts {row.attempts}")
        for done in ProcessedMessage.objects.filter(message_id=message.id):
            at = f"{done.processed_at:%H:%M:%S} UTC"
            say("handled", f"{_short(done)}: by {done.consumer} at {at}")
    return sent


def _run_relay() -> None:
    """Do what ``outbox_relay --once`` does, without its output."""
    drain_with_consumers(Relay(), 60)


def sealed(say: Say, message: OutboxMessage) -> None:
    """Show the stored ciphertext next to the values that the keys decrypt."""
    customer = Customer.objects.get(tax_id=TAX_ID)
    say("customer's row", _shortened(_raw("name", Customer, customer.pk)))
    payload = json.dumps(message.payload["customer"]["name"])
    say("message's row", f"…{str(message.message_id)[-8:]}: customer name {_shortened(payload)}")
    entry = Entry.objects.filter(reference=message.payload["number"]).latest("pk")
    say("ledger's row", _shortened(_raw("customer", Entry, entry.pk)))
    say("in the ledger", f"the consumer has read the name: {entry.customer}")
    say("by tax number", f"de123456789 finds {Customer.objects.get(tax_id='de123456789').name}")


def _raw(column: str, model: type[Model], pk: int) -> str:
    unopened = ExpressionWrapper(F(column), output_field=TextField())
    return str(model._default_manager.values_list(unopened, flat=True).get(pk=pk))


def _shortened(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:60]}…"


def duplicate(say: Say, message: Message) -> None:
    """Let the message arrive once more, as after a crash between publishing and settling."""
    say("before", _booked(message))
    for consumer in consumers_for(message.topic):
        answer = process_once(consumer, message)
        what = "duplicate dropped" if answer is Processed.DUPLICATE else answer.name.lower()
        say(what, f"…{str(message.id)[-8:]}: {consumer.name} answered {answer.name}")
    say("after", _booked(message))


def fail(say: Say) -> OutboxMessage:
    """Issue and pay an invoice while the ledger rejects bookings, and return the failed message."""
    invoice = issue_invoice(draft().pk)
    say("simulated", f"the books are closed when invoice {invoice} arrives; no retries")
    # On MongoDB, the relay calls the consumers itself, and only its own attempts count.
    without_retries = override_settings(OUTBOX={**settings.OUTBOX, "MAX_ATTEMPTS": 1})
    with without_retries, patch.object(Entry.objects, "bulk_create", _reject_booking):
        _run_relay()
    message = _last_event(invoice)
    payment = _last_event(record_payment(invoice.pk))
    _run_relay()
    if supports_deliveries():
        dead = Delivery.objects.get(message_id=message.message_id, status=Status.DEAD)
        say("dead delivery", f"{_short(message)}: to {dead.destination.name}, {dead.last_error}")
        blocked = Delivery.objects.filter(status=Status.BLOCKED)
        is_waiting = blocked.filter(message_id=payment.message_id).exists()
    else:
        say(message.status, f"{_short(message)}: {message.last_error}")
        is_waiting = OutboxMessage.objects.blocked().filter(pk=payment.pk).exists()
    if is_waiting:
        say("waits for it", f"{_short(payment)}: {payment.topic} of the same invoice")
    return message


def _reject_booking(entries: object) -> None:
    raise RejectMessage("the books are closed")


def rotate(say: Say, message: OutboxMessage) -> None:
    """Replace the primary key, and re-encrypt the database, including this message."""
    if settings.DEVELOPMENT_KEYS is None:
        say("skipped", "OUTBOX_KEYRING is set, and the demo changes only its own keys")
        return
    customer = Customer.objects.get(tax_id=TAX_ID)
    say("with the old key", _shortened(_raw("name", Customer, customer.pk)))
    rotate_development_key(settings.DEVELOPMENT_KEYS)
    say("rotated", f"{settings.DEVELOPMENT_KEYS.name} has a new primary key, and keeps the old one")
    # This stands for a restart: a changed setting makes the library read its keys again.
    with override_settings(OUTBOX_ENCRYPTION=settings.OUTBOX_ENCRYPTION):
        call_command("outbox_reencrypt", stdout=StringIO())
        say("with the new key", _shortened(_raw("name", Customer, customer.pk)))
        message.refresh_from_db()
        say("the dead message", f"{_short(message)}: now has the key {_key_id(message)}")
        say("still decrypts", Customer.objects.get(tax_id=TAX_ID).name)


def _key_id(message: OutboxMessage) -> str:
    """Return the id of the key that encrypts the customer's name, from its JWE header."""
    header = message.payload["customer"]["name"]["$jwe"].partition(".")[0]
    return str(json.loads(urlsafe_base64_decode(header))["kid"])


def _last_event(invoice: Invoice) -> OutboxMessage:
    return OutboxMessage.objects.get(
        aggregate_type=invoice._meta.label_lower,
        aggregate_id=str(invoice.pk),
        sequence=invoice.version,
    )


def _short(of: OutboxMessage | ProcessedMessage) -> str:
    """Return the end of the message id. Its beginning is a timestamp, so it barely varies."""
    return f"…{str(of.message_id)[-8:]}"


def _counts() -> str:
    # Not count(), which MongoDB's backend cannot run inside a transaction.
    issued = len(Invoice.objects.exclude(state=Invoice.State.DRAFT).values_list("pk"))
    messages = len(OutboxMessage.objects.values_list("pk"))
    return f"invoices issued: {issued}, messages in the outbox: {messages}"


def _booked(message: Message) -> str:
    entries = Entry.objects.filter(reference=message.payload["number"])
    noted = ProcessedMessage.objects.filter(message_id=message.id).count()
    return f"entries in the ledger: {entries.count()}, lines in the inbox: {noted}"
