"""The Django task of bench_deliveries. Importing it makes the outbox the backend of Django's tasks."""

from __future__ import annotations

from django.db import connection
from django.tasks import task
from django.test import override_settings

from django_outbox.django_tasks.running import register_consumer

override_settings(
    TASKS={"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
).enable()
register_consumer()


@task
def insert(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink (number) VALUES (%s)", [number])
