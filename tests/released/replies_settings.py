"""The settings of durable.py, with idempotent views, events for a named task, and a new index key."""

import os

from durable_settings import *  # noqa: F403
from durable_settings import OUTBOX, OUTBOX_ENCRYPTION

ROOT_URLCONF = "replies_urls"
ALLOWED_HOSTS = ["testserver", "other.example.com"]
OUTBOX["RETENTION"] = {"published": None, "discarded": None, "dead": None, "processed": None}
OUTBOX["PUBLISHERS"]["desk"] = {
    "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
    "APP": "studio.celery:app",
    "QUEUE": "desk",
    "TASKS": {"visit.*": "desk.book"},
}
OUTBOX["ROUTES"] = [("visit.*", {"publisher": "desk"}), ("person.*", {"publisher": ["default", "webhooks"]}), ("#", {"publisher": "default"})]
if not os.environ.get("STORING"):
    keyrings = OUTBOX_ENCRYPTION["KEYRINGS"]
    keyrings["index"] = "i2:primary:Vn3kOUNwu1hsJ3NJPhfblSe7oAYX7t2gyYUtBKRrfjM= " + keyrings["index"].replace("primary", "retired")
