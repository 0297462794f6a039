"""Create the tables, queues, orders and endpoints that a schedule starts with."""

import json
import os

import django
from django.conf import settings
from django.core.management import call_command


def main():
    django.setup()
    from django_outbox import webhooks
    from tests.faults.seeded.shop.models import ORDERS, Order

    call_command("migrate", run_syncdb=True, verbosity=0)
    Order.objects.bulk_create(Order(pk=number + 1) for number in range(ORDERS))
    if not settings.SHOP.on_database:
        call_command("outbox_topology")
    if settings.SHOP.webhooks:
        for arguments in json.loads(os.environ["SHOP_ENDPOINTS"]):
            webhooks.create_endpoint(**arguments)


if __name__ == "__main__":
    main()
