"""Leave an attempt of a task unfinished, and read how its attempts ended."""

from datetime import timedelta

from django_outbox.databases.claims import Lease
from django_outbox.deliveries.vendors import store_for
from django_outbox.relay.loop import Relay


def crash():
    """Leave the first delivery as a worker does that is killed by it."""
    Relay().drain()
    store = store_for()
    [lane] = store.survey("consumer", ["django-tasks"]).lanes
    store.start(store.claim(lane, 1, 10**6, Lease.new(timedelta(0), "killed")))


def outcome(result):
    result.refresh()
    return result.status, result.attempts


def errors(result):
    result.refresh()
    return [each.exception_class.__name__ for each in result.errors]
