"""A publisher that gives each message the outcome that the program has chosen for its name."""

import os
from datetime import timedelta

from django_outbox.publishers.base import Outcome, Receipt

#: The outcome for each name. Other messages are confirmed.
outcomes = {}
#: The names of the messages in each call of ``publish()``.
batches = []


class Wire:
    supports_concurrent_publish = False

    def __init__(self, alias, options):
        pass

    @classmethod
    def check(cls, alias, options):
        return []

    def probe(self):
        return ""

    def publish(self, messages):
        if os.environ.get("CRASHING"):
            os._exit(0)
        batches.append([each.payload["n"] for each in messages])
        return [receipt_for(each) for each in messages]

    def close(self):
        pass


def receipt_for(message):
    outcome = outcomes.get(message.payload["n"], Outcome.CONFIRMED)
    if outcome is Outcome.CONFIRMED:
        return Receipt(message.id, outcome)
    delay = timedelta(days=3650 if os.environ.get("STORING") else 0)
    return Receipt(message.id, outcome, "the wire is cut", delay=delay, is_permanent=outcome is Outcome.REJECTED)
