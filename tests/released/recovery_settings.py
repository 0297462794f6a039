"""The settings of durable.py, with a transport that keeps its dead letters in the table."""

from durable_settings import *  # noqa: F403
from durable_settings import OUTBOX

OUTBOX["PUBLISHERS"]["belt"] = {"BACKEND": "studio.belt.Belt"}
OUTBOX["ROUTES"] = [("parcel.#", {"publisher": "belt"}), *OUTBOX["ROUTES"]]
