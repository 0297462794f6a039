"""A consumer as a project writes it by hand: pika, an inbox row in the transaction of the effect, then the ack."""

from __future__ import annotations

import json
from typing import Any

import pika
from django.db import IntegrityError, connection, transaction

from django_outbox.models import ProcessedMessage
from tests.support.children import Say
from tests.transports.consumers import add_one

_INSERT = (
    "INSERT INTO django_outbox_processedmessage (consumer, message_id) VALUES ('by hand', %s)"
    " ON CONFLICT DO NOTHING"
)


def is_new_by_get_or_create(message_id: str) -> bool:
    return ProcessedMessage.objects.get_or_create(consumer="by hand", message_id=message_id)[1]


def is_new_by_create(message_id: str) -> bool:
    try:
        ProcessedMessage.objects.create(consumer="by hand", message_id=message_id)
    except IntegrityError:
        return False  # and the transaction is rolled back
    return True


def is_new_by_sql(message_id: str) -> bool:
    with connection.cursor() as cursor:
        cursor.execute(_INSERT, [message_id])
        return bool(cursor.rowcount)


INBOXES = {
    "get_or_create": is_new_by_get_or_create,
    "create": is_new_by_create,
    "raw SQL": is_new_by_sql,
}


def consume(say: Say, url: str, queue: str, prefetch: str, inbox: str) -> None:
    """Until it is killed."""
    is_new = INBOXES[inbox]

    def on_message(channel: Any, method: Any, properties: Any, body: bytes) -> None:
        json.loads(body)
        with transaction.atomic():
            if is_new(properties.message_id):
                add_one(properties.headers["ce-subject"])
        channel.basic_ack(method.delivery_tag)

    channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
    channel.basic_qos(prefetch_count=int(prefetch))
    channel.basic_consume(queue, on_message)
    channel.start_consuming()
