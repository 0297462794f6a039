from tests.faults.seeded.options import ALERT_LAG, SENT_TOPICS
from tests.faults.seeded.shop.settings import *  # noqa: F403 - only the differences follow
from tests.faults.seeded.shop.settings import (
    CONNECTION,
    FOLDER,
    OUTBOX,
    OUTBOX_ENCRYPTION,
    PASSING,
    SHOP,
)

del OUTBOX["PUBLISHERS"]
OUTBOX["ROUTES"] = [("#", PASSING)]
OUTBOX["SOURCE"] = "/ledger"
OUTBOX["CELERY"] = {
    "APP": f"{__package__}.celery:app",
    "RECEIVE_FROM": ["ledger"],
    "TICK": 1,
}
_queue = {"TYPE": "quorum" if SHOP.quorum else "classic", "RETRY_DELAYS": [1]}
OUTBOX["TOPOLOGY"] = {**CONNECTION, "QUEUES": {"ledger": _queue}}
if SHOP.cluster:
    OUTBOX["ALERT_LAG"] = ALERT_LAG
    # The nodes share the time for connecting, and a missed heartbeat would count as a delivery.
    OUTBOX["TOPOLOGY"] |= {"STACK_TIMEOUT": 8, "HEARTBEAT": 5}
OUTBOX_ENCRYPTION["TOPIC_KEYS"] = {
    topic: {
        "BACKEND": "django_outbox.encryption.providers.FileKeys",
        "PATH": str(FOLDER / f"{topic}.key"),
    }
    for topic in SENT_TOPICS
}
