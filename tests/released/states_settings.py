"""The settings of received.py, with Django's tasks and a publisher that fails on request."""

import os

from received_settings import *  # noqa: F403
from received_settings import OUTBOX
from deliveries_settings import OUTBOX_WEBHOOKS  # noqa: F401

TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
OUTBOX["MAX_ATTEMPTS"] = 3
OUTBOX["PUBLISHERS"]["wire"] = {"BACKEND": "studio.wire.Wire"}
OUTBOX["ROUTES"] = [
    ("wire.#", {"publisher": "wire", "on_dead": "pass"}),
    ("person.#", {"publisher": "webhooks"}),
    ("job.#", {"publisher": "default", "on_dead": "pass"}),
    ("#", {"publisher": "default"}),
]
if os.environ.get("STORING"):
    # A replay can name this task of another service.
    OUTBOX["PUBLISHERS"]["wire"]["TASKS"] = {"wire.audited": "billing.book"}
if os.environ.get("IMPATIENT"):
    OUTBOX["CONSUMERS"] = {"CONSUMER_TIMEOUT": 1}
