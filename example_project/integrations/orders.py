"""``TAKE_ORDERS=true`` adds the app ``orders``, which calls other systems and refunds a failed shipment.

It needs an SQL database, and ``outbox_consume`` or Celery's workers.
"""

from typing import Any

import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    if not env.bool("TAKE_ORDERS", default=False):
        return
    settings["TAKE_ORDERS"] = True
    settings["INSTALLED_APPS"].append("example_project.orders")
    outbox = settings["OUTBOX"]
    if "CELERY" not in outbox:  # Limits and on_give_up need the database transport.
        outbox["PUBLISHERS"] = {
            "default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"},
            **outbox.get("PUBLISHERS", {}),
            "orders": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"},
        }
        outbox["ROUTES"] = [("order.*", {"publisher": "orders"}), *outbox["ROUTES"]]
