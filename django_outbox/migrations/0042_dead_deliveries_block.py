"""Apply the routes' ``on_dead``, whose default is now ``"block"``, to the stored deliveries."""

from typing import Any

from django.db import migrations, transaction
from django.db.models import Min
from django.db.models.functions import Least

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow

ROWS = 1000
TASKS = ("django-task.", "durable-task.")


def keep_order(apps: Any, schema_editor: Any) -> None:
    """Convert the deliveries in batches. An interrupted run continues with those that are left."""
    connection = schema_editor.connection
    model = apps.get_model("django_outbox", "Delivery")
    if not model._meta.can_migrate(connection):
        return
    deliveries = model.objects.using(connection.alias)
    # A discarded delivery can be restored. Webhook endpoints and deleted tenants never block.
    passing = deliveries.filter(
        status__in=("pending", "blocked", "dead", "discarded"),
        ordering_key__isnull=False,
        blocks_when_dead=False,
        destination__kind__in=("consumer", "publisher"),
    ).exclude(last_cause="tenant_retired")
    ids = sorted(pk for pk, topic in passing.values_list("id", "topic") if blocks(topic))
    for start in range(0, len(ids), ROWS):
        chunk = deliveries.filter(id__in=ids[start : start + ROWS])
        with transaction.atomic(using=connection.alias):
            chunk.update(blocks_when_dead=True)
            block_followers(chunk.filter(status="dead"), deliveries)


def blocks(topic: str) -> bool:
    if topic.startswith(TASKS):
        return False
    route = outbox_settings().routes.route_for(topic)
    return route is None or route.on_dead == "block"  # A received topic needs no route.


def block_followers(dead: Any, deliveries: Any) -> None:
    """Block the deliveries whose turn has come behind a dead one, but that have not succeeded yet."""
    groups = dead.values_list("destination_id", "ordering_key").annotate(first=Min("id"))
    first_dead = {(destination, key): first for destination, key, first in groups}
    in_turn = deliveries.filter(
        status="pending",
        destination_id__in={destination for destination, _ in first_dead},
        ordering_key__in={key for _, key in first_dead},
        is_running=False,
    )
    behind = [
        pk
        for pk, *aggregate in in_turn.values_list("id", "destination_id", "ordering_key")
        if pk > first_dead.get(tuple(aggregate), pk)
    ]
    deliveries.filter(id__in=behind).update(
        status="blocked",
        lease_token=None,
        lease_expires_at=None,
        # The end of a pause would not restore the due time of a blocked delivery.
        available_at=Least("available_at", DatabaseNow()),
    )


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0041_sources_of_cursors"),
    ]

    operations = [
        migrations.RunPython(
            keep_order, migrations.RunPython.noop, hints={"model_name": "delivery"}, elidable=True
        ),
    ]
