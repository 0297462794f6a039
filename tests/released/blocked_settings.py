"""The settings of states.py, with a partition, a queue with numbered events, and a route that has got a second publisher."""

import os

from states_settings import *  # noqa: F403
from states_settings import OUTBOX

TIME_ZONE = "UTC"
OUTBOX["PUBLISHERS"]["belt"] = {"BACKEND": "studio.partition.Partition"}
OUTBOX["CELERY"]["SEND_TO"] = {"bills": ["bill.#"]}
OUTBOX["ROUTES"] = [
    ("bill.#", {"publisher": "bills"}),
    ("parcel.#", {"publisher": "belt"}),
    ("moved.#", {"publisher": "default" if os.environ.get("STORING") else ["default", "wire"]}),
    *OUTBOX["ROUTES"],
]
