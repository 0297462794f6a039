"""The settings for the worker that the variable BENCH_WORKER names."""

import os

import environ

WORKER = os.environ["BENCH_WORKER"]
app, backend = {
    "outbox": ("django_outbox", "django_outbox.django_tasks.OutboxBackend"),
    "by_hand": ("django_outbox", "django_outbox.django_tasks.OutboxBackend"),
    "procrastinate": ("procrastinate.contrib.django", None),
    "django_ox": ("django_ox", "django_ox.backend.OxBackend"),
    "django_tasks_db": ("django_tasks_db", "django_tasks_db.DatabaseBackend"),
}[WORKER]

SECRET_KEY = "only-for-benchmarks"
DATABASES = {"default": {**environ.Env().db(), "CONN_MAX_AGE": None}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", app, __package__]
OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
}
if backend:
    TASKS = {"default": {"BACKEND": backend}}
