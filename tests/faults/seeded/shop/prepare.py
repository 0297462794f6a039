"""Create the tables, queues, orders and endpoints that a schedule starts with."""

import json
import os

import django
from django.conf import settings
from django.core.management import call_command

from tests.faults.seeded.options import SENT_TOPICS


def main():
    django.setup()
    from django_outbox import webhooks
    from tests.faults.seeded.shop.models import ORDERS, Order

    call_command("migrate", run_syncdb=True, verbosity=0)
    Order.objects.bulk_create(Order(pk=number + 1) for number in range(ORDERS))
    if "TOPOLOGY" in settings.OUTBOX:
        call_command("outbox_topology")
    if "SEND_TO" in settings.OUTBOX.get("CELERY", {}):
        for topic in SENT_TOPICS:
            with (settings.FOLDER / f"{topic}.key").open("w") as file:
                call_command("outbox_keys", "export", "--topic", topic, "--for=ledger", stdout=file)
    if settings.SHOP.webhooks:
        for arguments in json.loads(os.environ["SHOP_ENDPOINTS"]):
            webhooks.create_endpoint(**arguments)


if __name__ == "__main__":
    main()
