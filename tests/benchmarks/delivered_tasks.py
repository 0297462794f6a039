"""The Django task of bench_deliveries. Importing it makes the outbox the backend of Django's tasks."""

from __future__ import annotations

from django.db import connection, transaction
from django.tasks import TaskResult, TaskResultStatus, signals, task
from django.test import override_settings
from django.utils import timezone

from django_outbox.django_tasks.calls import register_consumer

override_settings(
    TASKS={"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
).enable()
register_consumer()


@task
def insert(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink (number) VALUES (%s)", [number])


PREPARE = """
DEALLOCATE ALL;
PREPARE inbox AS INSERT INTO django_outbox_processedmessage (consumer, message_id, topic, aggregate_type, aggregate_id)
    VALUES ('tasks', $1, 'a.b', '', '') ON CONFLICT DO NOTHING;
PREPARE finish AS WITH finished AS (
    UPDATE django_outbox_delivery SET status = 'done', finished_at = now() WHERE id = $1 RETURNING message_id
), started AS (
    UPDATE django_outbox_delivery SET is_running = TRUE WHERE id = $1 + 1
)
INSERT INTO django_outbox_taskrun
    (message_id, status, started_at, last_attempted_at, finished_at, worker_ids, errors, return_value)
SELECT message_id, 'SUCCESSFUL', now(), now(), now(), '["host:1"]', '[]', '{"return_value": null}' FROM finished
"""


def run_by_hand(deliveries: list[tuple[int, str]]) -> None:
    """Run one task for each delivery with nothing but the necessary statements and Django's two signals."""
    with connection.cursor() as cursor:
        cursor.execute(PREPARE)
        for number, message_id in deliveries:
            announce(signals.task_started, message_id, TaskResultStatus.RUNNING)
            with transaction.atomic():
                cursor.execute("EXECUTE inbox (%s)", [message_id])
                insert.call(number)
                cursor.execute("EXECUTE finish (%s)", [number])
            announce(signals.task_finished, message_id, TaskResultStatus.SUCCESSFUL)
    connection.close()


def announce(signal, message_id: str, status: TaskResultStatus) -> None:
    times = dict.fromkeys(
        ("enqueued_at", "started_at", "last_attempted_at", "finished_at"), timezone.now()
    )
    rest = {"args": [1], "kwargs": {}, "backend": "default", "errors": [], "worker_ids": ["host:1"]}
    result = TaskResult(task=insert, id=message_id, status=status, **times, **rest)
    signal.send_robust(type(insert.get_backend()), task_result=result)
