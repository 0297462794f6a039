"""Settings of the worker processes of transport tests: the database and the outbox of the test."""

from __future__ import annotations

import json
import os

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS

# No other alias, because a Celery worker runs the system checks, which connect to each of them.
DATABASES = {"default": json.loads(os.environ["CHILD_DATABASE"])}
OUTBOX = json.loads(os.environ["CHILD_OUTBOX"])
if OUTBOX:
    OUTBOX.setdefault("SOURCE", "/tests")
TASKS = json.loads(os.environ.get("CHILD_TASKS", "{}"))
INSTALLED_APPS = [*INSTALLED_APPS, "tests.transports"]
if level := os.environ.get("CHILD_LOG", "INFO"):
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"console": {"class": "logging.StreamHandler"}},
        "loggers": {"django_outbox": {"handlers": ["console"], "level": level}},
    }
globals().update(json.loads(os.environ.get("CHILD_SETTINGS", "{}")))

# This project has consumers and tasks for every set-up, and each test configures only one of them.
SILENCED_SYSTEM_CHECKS = [f"django_outbox.{each}" for each in ("E021", "E194", "E213", "E307")]
