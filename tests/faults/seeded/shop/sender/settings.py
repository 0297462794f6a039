from tests.faults.seeded.shop.settings import *  # noqa: F403 - only the differences follow
from tests.faults.seeded.shop.settings import OUTBOX, PASSING, SHOP

del OUTBOX["PUBLISHERS"]
# Nobody handles this topic. Each of its events must end as dead, even behind another dead one.
OUTBOX["ROUTES"] = [("void.*", PASSING)]
# The publishers of SEND_TO have the default timeouts, which must fit into half of the lease.
OUTBOX["LEASE"] = 22
if SHOP.retention:
    OUTBOX["RETENTION"] = {"published": max(SHOP.retention, OUTBOX["LEASE"])}
_patterns = ["order.*", "charge.*"] if SHOP.cluster else ["order.*"]
OUTBOX["CELERY"] = {
    "APP": f"{__package__}.celery:app",
    "SEND_TO": {"ledger": _patterns if SHOP.cloud_events else {"order.*": "ledger"}},
}
