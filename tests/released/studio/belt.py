"""A transport with one queue in memory."""

from django_outbox.operations.dead_letters.mover import store_dead_letter
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.transports import Incoming, Source, encode

waiting = []


class Belt:
    queue_names = ["parcels"]
    supports_concurrent_publish = False

    def __init__(self, alias, options):
        pass

    @classmethod
    def check(cls, alias, options):
        return []

    def probe(self):
        return ""

    def publish(self, messages):
        waiting.extend(map(encode, messages))
        return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]

    def requeue(self, queue, headers, body):
        waiting.append((headers, body))

    def create_source(self, *, queues, prefetch):
        return BeltSource()

    def close(self):
        pass


class BeltSource(Source):
    name = "parcels"

    def fetch(self, limit, timeout):
        if not waiting:
            return []
        headers, body = waiting.pop(0)
        return [Incoming(handle=object(), queue=self.name, headers=headers, body=body)]

    def ack(self, item):
        pass

    def retry(self, item, delay, *, failures):
        raise AssertionError("No consumer of this queue asks for a retry.")

    def dead_letter(self, item, reason):
        store_dead_letter("belt", item, reason)

    def close(self):
        pass
