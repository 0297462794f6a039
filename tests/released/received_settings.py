"""The settings of durable.py, with the durable inbox."""

from durable_settings import *  # noqa: F403
from durable_settings import OUTBOX

OUTBOX["CELERY"] |= {"RECEIVE_FROM": ["invoices"], "DURABLE_INBOX": True}
OUTBOX["RETENTION"] = {"published": None, "discarded": None, "dead": None, "processed": None}
OUTBOX_WEBHOOKS = {}
ROOT_URLCONF = "received_urls"
# No reader runs, so RabbitMQ is not needed.
SILENCED_SYSTEM_CHECKS = ["django_outbox.E361"]
