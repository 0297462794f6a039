"""Calls of durable tasks in every state, for tests of what operators see. No worker runs them."""

from datetime import timedelta
from io import StringIO
from uuid import uuid4

from django.core.management import call_command
from django.utils import timezone

from django_outbox.databases import lifecycle
from django_outbox.models import ConsumerProcess, Delivery, Destination, OutboxMessage

HOUR = timedelta(hours=1)


def run(*arguments):
    output = StringIO()
    call_command(*map(str, arguments), stdout=output, stderr=output)
    return output.getvalue()


def _runner():
    defaults = {"patterns": ["durable-task.#"]}
    return Destination.objects.get_or_create(
        kind="consumer", name="celery-tasks", defaults=defaults
    )[0]


def in_outbox(task="shop.mail", number=1, queue="mail", *, is_paused=False, **columns):
    """Store calls that have no delivery, and return their messages."""
    _runner()
    columns |= {"topic": f"durable-task.{task}", "payload": {"task": task, "queue_name": queue}}
    ids = [uuid4() for _ in range(number)]
    OutboxMessage.objects.bulk_create(
        OutboxMessage(message_id=each, kind="durable_task", **columns) for each in ids
    )
    rows = OutboxMessage.objects.filter(message_id__in=ids).order_by("id")
    if is_paused:
        lifecycle.park(rows)
    return list(rows)


def delivered(task="shop.mail", number=1, queue="mail", **columns):
    """Store calls whose deliveries have these columns, and return their messages."""
    rows = in_outbox(task, number, queue, status="published", published_at=timezone.now())
    if columns.get("status") in ("done", "dead", "discarded"):
        columns["finished_at"] = timezone.now()
    columns |= {"destination": _runner(), "queue": queue}
    Delivery.objects.bulk_create(
        Delivery(message_id=each.message_id, topic=each.topic, **columns) for each in rows
    )
    return rows


def running():
    """Return the columns of a delivery that a worker is running."""
    lease = {"lease_token": uuid4(), "lease_expires_at": timezone.now() + HOUR}
    return {**lease, "is_running": True, "attempts": 1, "started_at": timezone.now()}


def worker(name, *queues, **figures):
    """Store the heartbeat of a Celery worker."""
    report = {"transport": "database", "consumer": "celery-tasks", "celery_name": name}
    report |= {"celery_queue": queues[0], "celery_queues": queues, **figures}
    process = f"host:{ConsumerProcess.objects.count()}"
    ConsumerProcess.objects.create(name=process, reports=[report], is_connected=True)
