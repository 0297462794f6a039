"""Single claims and a clock, for the tests of ``max_concurrency`` and ``max_rate``."""

from contextlib import closing
from datetime import timedelta

from django.db.models import F

from django_outbox.consumers.registry import all_consumers
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, Quota
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay

QUOTA_TIMES = "not_before held_until started_at reached_at"


def publish():
    store_consumers()
    Relay().drain()


def claimer():
    return PollingClaimer(store_for(), all_consumers())


def claim():
    """Return the deliveries that a new worker claims."""
    found = claimer().claim(10, 0)
    return found.deliveries if found else []


def claim_and_stop():
    """Claim and give back, like a worker whose slice ends during the claim."""
    with closing(DatabaseSource(claimer())) as source:
        items = source.fetch(10, 0)
        assert items
        source.release(items)


def pass_minutes(minutes):
    for model, names in [(Delivery, "available_at lease_expires_at"), (Quota, QUOTA_TIMES)]:
        model.objects.update(**{it: F(it) - timedelta(minutes=minutes) for it in names.split()})


def problems():
    found = diagnose(collect_status(with_brokers=False))
    return [each for each in found if each.code not in ("no_relay", "no_consumer")]
