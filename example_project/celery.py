"""The Celery app, which is used if ``SERVICE`` or ``OUTBOX_CELERY_URL`` is set."""

import os

from celery import Celery
from django.conf import settings

from django_outbox.contrib.celery import add_periodic_tasks

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "example_project.settings")

app = Celery("example_project")
app.config_from_object("django.conf:settings", namespace="CELERY")
# Most projects pass no list. Here, billing's tasks.py holds Django's tasks and not Celery's.
app.autodiscover_tasks(lambda: [] if settings.SERVICE == "billing" else ["example_project.ledger"])
add_periodic_tasks(app)
