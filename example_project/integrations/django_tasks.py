"""With Django 6.0 or later, the calls of Django's own tasks commit with their callers."""

from typing import Any

import django
import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    if django.VERSION < (6, 0):
        return
    settings["TASKS"] = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    if topology := settings["OUTBOX"].get("TOPOLOGY"):
        topology["QUEUES"]["tasks"] = {"CONSUMERS": ["django-tasks"]}
