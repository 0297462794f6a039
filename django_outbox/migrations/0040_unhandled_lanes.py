"""Give each unhandled event that 0.9.0 has stored without a queue the lane of its topic."""

from collections import defaultdict
from typing import Any

from django.db import migrations

from django_outbox.context import fitted

BATCH = 500


def give_lanes(apps: Any, schema_editor: Any) -> None:
    model = apps.get_model("django_outbox", "Delivery")
    connection = schema_editor.connection
    if not model._meta.can_migrate(connection):
        return  # MongoDB has no deliveries.
    destinations = apps.get_model("django_outbox", "Destination").objects.using(connection.alias)
    unhandled = list(destinations.filter(kind="unhandled").values_list("pk", flat=True))
    deliveries = model.objects.using(connection.alias)
    rows = deliveries.filter(destination__in=unhandled, queue="")
    by_topic = defaultdict[str, list[int]](list)
    for pk, topic in rows.values_list("pk", "topic"):
        by_topic[topic].append(pk)
    for topic, ids in by_topic.items():
        queue = fitted(topic, model._meta.get_field("queue").max_length)
        # By primary key, because MySQL locks every row that an UPDATE reads.
        for start in range(0, len(ids), BATCH):
            deliveries.filter(pk__in=ids[start : start + BATCH]).update(queue=queue)


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0039_missed_occurrences"),
    ]

    operations = [
        migrations.RunPython(
            give_lanes, migrations.RunPython.noop, hints={"model_name": "delivery"}
        ),
    ]
