"""An encrypted event as it is stored, as it is received, and as its handler sees it."""

from dataclasses import replace

from django.db import connection

from django_outbox import Message
from django_outbox.consumers import Consumer, process_once
from django_outbox.models import OutboxMessage


def stored_text():
    if connection.vendor == "mongodb":
        return connection.get_collection(OutboxMessage._meta.db_table).find_one()["payload"]
    column = "payload::text" if connection.vendor == "postgresql" else "payload"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {column} FROM {OutboxMessage._meta.db_table}")
        return cursor.fetchone()[0]


def travelled(row, **changes):
    """The row as a consumer receives it."""
    message = Message(id=row.message_id, topic=row.topic, body=stored_text())
    return replace(message, **changes)


def handled(message, **options):
    """What a handler of this message sees."""
    seen = []
    process_once(Consumer(name="reader", handler=seen.append, **options), message)
    return seen[0]
