"""Commit many events of one topic at once. The arguments are the topic, the count and each event's bytes."""

import random
import sys
from dataclasses import replace

from django.db import transaction

from tests.faults.seeded.shop.produce import SHOP, Order, announce, next_event


def main(topic, count, size):
    dice = random.Random(f"{SHOP.seed}-{topic}")
    # JSON escapes each quotation mark, and SQL escapes both characters again.
    filler = {"filler": '"' * (size // 2)}
    with transaction.atomic():
        orders = list(Order.objects.select_for_update().order_by("pk"))
        events = [next_event(dice.choice(orders), dice) for _ in range(count)]
        announce([replace(each, topic=topic, payload=each.payload | filler) for each in events])


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
