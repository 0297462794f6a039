"""The settings of the project in bench_celery.py."""

import os

import environ

SECRET_KEY = "only-for-benchmarks"
DATABASES = {"default": {**environ.Env().db(), "CONN_MAX_AGE": None}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_outbox"]
OUTBOX = {"CELERY": {"APP": "tests.benchmarks.celery_project:app"}}
if os.environ["BENCH_DURABLE"]:
    OUTBOX["CELERY"]["DURABLE"] = ["durable.#"]
