"""``TAKE_ORDERS=true`` adds the app ``orders``, which calls other systems and refunds a failed shipment.

It needs an SQL database. If the other events go to a broker, also run ``outbox_consume`` without ``--queue``.
"""

from typing import Any

import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    if not env.bool("TAKE_ORDERS", default=False):
        return
    settings["TAKE_ORDERS"] = True
    settings["INSTALLED_APPS"].append("example_project.orders")
    outbox = settings["OUTBOX"]
    # Limits and on_give_up need the database transport, even if the other events go to a broker.
    if "default" in outbox.get("PUBLISHERS", {}):
        outbox["PUBLISHERS"]["orders"] = {
            "BACKEND": "django_outbox.publishers.database.DatabasePublisher"
        }
        outbox["ROUTES"] = [("order.*", {"publisher": "orders"}), *outbox["ROUTES"]]
