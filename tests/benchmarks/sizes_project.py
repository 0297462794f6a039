"""The project that bench_sizes measures: its settings, its code and the contents of its tables."""

from __future__ import annotations

from datetime import timedelta
from uuid import uuid4

from django.conf import settings
from django.contrib import admin
from django.db import connection, models, transaction
from django.utils import timezone

from django_outbox import Event, enqueue_many
from django_outbox.deliveries.fan_out import ordering_key
from django_outbox.encryption import BlindIndexField, EncryptedCharField, EncryptedTextField
from django_outbox.event_types import event_type
from django_outbox.models import Destination, OutboxMessage
from django_outbox.webhooks.models import Endpoint
from tests.encryptionapp.models import Twin
from tests.integration.encryption.conftest import entry
from tests.support.bulk_rows import fill, text
from tests.support.costs import execute
from tests.support.stored_deliveries import PUBLISHERS, consumer

MESSAGES = "django_outbox_outboxmessage"
DELIVERIES = "django_outbox_delivery"
CONSUMERS = [
    consumer("billing", "invoice.#", "stock.#"),
    consumer("search", "invoice.#", "stock.#", drop_stale=True),
]
#: The number of consecutive events that belong to one aggregate.
EVENTS_EACH = 4


class Buyer(models.Model):
    uid = models.UUIDField(default=uuid4, unique=True)
    name = EncryptedCharField(max_length=100, subject=("buyer", "uid"))
    tax_id = EncryptedCharField(max_length=20, subject=("buyer", "uid"))
    tax_id_index = BlindIndexField("tax_id")
    note = EncryptedTextField()

    class Meta:
        app_label = "encryptionapp"

    def __str__(self):
        return str(self.uid)


admin.site.register(Buyer, list_display=["uid", "name", "tax_id"])


@event_type("buyer.registered", subject=("buyer", "/uid"))
class BuyerRegistered:
    schema = {
        "type": "object",
        "properties": {
            "uid": {"type": "string"},
            "name": {"type": "string", "x-gdpr-sensitive": True},
        },
    }


def project_settings(directory):
    journal = {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": directory},
    }
    return {
        "OUTBOX": {"SOURCE": "/tests", "PUBLISHERS": PUBLISHERS},
        "OUTBOX_ENCRYPTION": encryption(),
        "STORAGES": {**settings.STORAGES, "erasures": journal},
    }


def encryption(subjects=None, **others):
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "subjects": subjects or entry("s1")}
    return {"KEYRINGS": keyrings, "ERASURE_JOURNAL": "erasures", **others}


def legacy_rows():
    """Return the rows for ``outbox_import``."""
    return Twin.objects.all()


def legacy_event(row):
    return Event("legacy.imported", {"name": row.name})


def ago(**age):
    """Return SQL for a time in the past."""
    return f"'{connection.ops.adapt_datetimefield_value(timezone.now() - timedelta(**age))}'"


def add_messages(count, **columns):
    """Write invoices' events, of which a quarter were received. Return SQL that selects them."""
    last = OutboxMessage.objects.aggregate(last=models.Max("id"))["last"] or 0
    number = f"{OutboxMessage.objects.count()} + n - 1"
    aggregate = f"{number} - MOD({number}, {EVENTS_EACH})"
    if "published_at" in columns:
        received = f"CASE WHEN MOD({aggregate}, {4 * EVENTS_EACH}) = 0 THEN"
        columns |= {
            "status": "'published'",
            "created_at": columns["published_at"],
            "topic": f"{received} 'stock.changed' ELSE 'invoice.issued' END",
            "kind": f"{received} 'received' ELSE 'event' END",
            "source": f"{received} '/warehouse' END",
            "event_id": f"{received} CONCAT('event-', {number}) END",
        }
    correlation = f"CONCAT('request-', {aggregate})"
    fill(count, text(aggregate), sequence="n", correlation_id=correlation, **columns)
    return f"id > {last}"


def copy(table, where, source=MESSAGES, **columns):
    """Write a row for each selected row of the source. The columns' values are SQL."""
    names = ", ".join(map(connection.ops.quote_name, columns))
    values = ", ".join(map(str, columns.values()))
    execute(
        f"INSERT INTO django_outbox_{table} ({names})"
        f" SELECT {values} FROM {source} WHERE {where} ORDER BY id"
    )


def deliver(destination, where, **columns):
    key = f"(SELECT hash FROM aggregates WHERE name = {MESSAGES}.aggregate_id)"
    same = {"message_id": "message_id", "topic": "topic", "created_at": "created_at"}
    columns = {"ordering_key": key, "blocks_when_dead": "TRUE", **same, **columns}
    copy("delivery", where, destination_id=destination.pk, available_at="created_at", **columns)


def finished(status):
    times = dict.fromkeys(["started_at", "last_attempted_at", "finished_at"], "created_at")
    return {"status": f"'{status}'", "attempts": 1, **times}


def handle(destination, where):
    deliver(destination, where, **finished("done"))
    same = ["message_id", "topic", "aggregate_type", "aggregate_id", "sequence"]
    columns = {name: name for name in same}
    name = f"'{destination.name}'"
    copy("processedmessage", where, consumer=name, processed_at="created_at", **columns)


def fill_tables(size):
    """Fill empty tables for this number of messages.

    Two consumers have handled 65%, of which 20 points are due for pruning. Another 20% wait for ``billing``:
    the first event of each aggregate is dead or due, and blocks three others. In the outbox, 4% are due, 1% are
    dead, and 10% are the published events of as many buyers, who each have a key.
    """
    percent = size // 100
    billing, search = (Destination.objects.get(name=each.name) for each in CONSUMERS)
    name_type = "varchar(20)" + " COLLATE utf8mb4_nopad_bin" * (connection.vendor == "mysql")
    execute(f"CREATE TEMPORARY TABLE aggregates (name {name_type} PRIMARY KEY, hash bigint)")
    keys = (f"('{n}', {ordering_key('invoice', str(n))})" for n in range(0, size, EVENTS_EACH))
    execute(f"INSERT INTO aggregates VALUES {', '.join(keys)}")

    add_messages(20 * percent, published_at=ago(days=10))
    add_messages(45 * percent, published_at=ago(days=2))
    handle(billing, "TRUE")
    waiting = add_messages(20 * percent, published_at=ago(hours=1))
    handle(search, "TRUE")
    is_first = f"MOD(sequence, {EVENTS_EACH}) = 1"
    is_dead = f"MOD(sequence, {2 * EVENTS_EACH}) = 1"
    dead = f"CASE WHEN {is_dead} THEN"
    deliver(
        billing,
        waiting,
        status=f"{dead} 'dead' WHEN {is_first} THEN 'pending' ELSE 'blocked' END",
        attempts=f"{dead} 5 ELSE 0 END",
        last_error=f"{dead} 'KeyError' ELSE '' END",
        last_cause=f"{dead} 'raised' ELSE '' END",
        started_at=f"{dead} created_at END",
        finished_at=f"{dead} created_at END",
    )
    execute("DROP TABLE aggregates")
    _fill_records()
    _fill_webhooks()
    _fill_buyers(10 * percent)
    add_messages(percent, status="'dead'", attempts="10", last_error="CONCAT('nack ', MOD(n, 7))")
    add_messages(4 * percent)
    Twin.objects.bulk_create(Twin(name=str(n)) for n in range(4 * percent))


def _fill_records():
    """Write the failures, external requests, cursors, stored responses and the audit log."""
    copy(
        "storedfailure",
        "status = 'dead'",
        DELIVERIES,
        message_id="message_id",
        consumer="'billing'",
        attempt=5,
        failed_at="finished_at",
        outcome="'dead'",
        reason="'KeyError'",
        cause="'raised'",
        exception="'KeyError'",
        location="CONCAT('billing.py:', MOD(id, 3))",
    )
    copy(
        "externalcall",
        "MOD(id, 2) = 0",
        consumer="'billing'",
        message_id="message_id",
        state="CASE WHEN MOD(id, 100) = 0 THEN 'unknown' ELSE 'succeeded' END",
        created_at="created_at",
        updated_at="created_at",
    )
    copy(
        "aggregatecursor",
        f"MOD(sequence, {EVENTS_EACH}) = 0",
        consumer="'search'",
        aggregate_type="aggregate_type",
        aggregate_id="aggregate_id",
        sequence="sequence",
    )
    copy(
        "storedresponse",
        "MOD(id, 10) = 0",
        key_digest=text("id"),
        fingerprint="''",
        method="'POST'",
        status_code=201,
        headers="'{}'",
        expires_at="created_at",
    )
    empty = dict.fromkeys(["tenant", "user_id", "selection", "reason", "details"], "''")
    copy(
        "auditentry",
        "MOD(id, 50) = 0",
        key="message_id",
        origin="'command'",
        actor="'operator'",
        action="'requeue'",
        count=1,
        skipped=0,
        steps=0,
        outcome="'done'",
        started_at="created_at",
        updated_at="created_at",
        **empty,
    )


def _fill_webhooks():
    """Give one endpoint every fifth event, of which a fifth each are missed and waiting. No sender runs."""
    destination = Destination.objects.create(kind="webhook", name="endpoint")
    Endpoint.objects.create(
        destination=destination,
        owner="7",
        url="https://example.invalid/",
        secret="whsec_",
        topics=["invoice.*"],
    )
    unordered = {"ordering_key": "NULL"}
    deliver(destination, "MOD(id, 25) IN (0, 5, 10)", **finished("done"), **unordered)
    deliver(destination, "MOD(id, 25) = 15", **finished("dead"), **unordered)
    deliver(destination, "MOD(id, 25) = 20", attempts=1, **unordered)
    copy(
        "webhooks_attempt",
        "MOD(id, 5) = 0",
        endpoint_id=destination.pk,
        message_id="message_id",
        topic="topic",
        number=1,
        started_at="created_at",
        duration=0.1,
        status_code=200,
        error="''",
    )


@transaction.atomic
def _fill_buyers(count):
    buyers = [Buyer(name=f"Ada {n}", tax_id=f"{n:011d}", note="note") for n in range(count)]
    Buyer.objects.bulk_create(buyers, batch_size=1000)
    events = (Event("buyer.registered", {"uid": str(it.uid), "name": "Ada"}) for it in buyers)
    enqueue_many(events, returning="count")
    registered = OutboxMessage.objects.filter(topic="buyer.registered")
    registered.update(status="published", published_at=timezone.now())
