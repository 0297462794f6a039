"""Check that the libraries in use have the private names that this package needs.

The check reads a library's source instead of importing it, which keeps start-up fast. Reading
source can be wrong, so the check never turns a feature off.
"""

from __future__ import annotations

import sys
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage

from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.foundation.libraries import names
from django_outbox.foundation.libraries.missing import check_features
from django_outbox.messages.routing import CELERY_TASKS, DURABLE_TASKS
from django_outbox.parts import uses_topology


def check_private_names(**kwargs: Any) -> list[CheckMessage]:
    """Report the missing names of the parts that the project uses."""
    publishers = outbox_settings().publishers
    backends = " ".join(each.backend.lower() for each in publishers.values())
    has_tasks = "django_outbox.brokers.celery.compat" in sys.modules
    features = list(names.DJANGO)
    if celery_app_path() or has_tasks or "celery" in backends:
        features += names.CELERY
    if DURABLE_TASKS in publishers:
        features += names.DURABLE_CALLS
    elif CELERY_TASKS in publishers:
        features += names.CELERY_CALLS
    if uses_topology() or "rabbitmq" in backends:
        features += names.PIKA
    if apps.is_installed("django_outbox.mongodb"):
        features.append(names.MONGODB)
    return check_features(features)
