"""The settings of deliveries.py, with Celery tasks that are durable."""

from deliveries_settings import *  # noqa: F403
from deliveries_settings import OUTBOX

OUTBOX = OUTBOX | {"CELERY": {"APP": "studio.celery:app", "DURABLE": ["studio.#"]}}
OUTBOX["LEASE"] = 3600  # Only the program ends a lease.
