from django.db import migrations, models

from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.migration_operations import ReplaceIndexBesideWriters

LANE_ORDER = ("is_paused", "queue", "niceness", "limited_task", "available_at", "id")


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0053_convert_states"),
    ]

    operations = [
        ReplaceIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_due",
                fields=["is_paused", "available_at", "id"],
                where=models.Q(status="pending"),
                mysql_fields=["status", "is_paused", "available_at", "id"],
            ),
        ),
        ReplaceIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_tasks",
                fields=["is_paused", "niceness", "available_at", "id"],
                where=models.Q(status="pending", niceness__isnull=False),
                mysql_fields=["status", "is_paused", "niceness", "available_at", "id"],
            ),
        ),
        ReplaceIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_fresh",
                fields=["aggregate_id", "aggregate_type", "is_paused", "available_at"],
                where=models.Q(status="pending", attempts=0) & ~models.Q(aggregate_id=""),
                mysql_fields=[],
            ),
        ),
        ReplaceIndexBesideWriters(
            model_name="delivery",
            index=VendorIndex(
                name="django_outbox_delivery_due",
                fields=["destination", *LANE_ORDER],
                where=models.Q(status="pending"),
                mysql_fields=["status", "destination", *LANE_ORDER],
            ),
        ),
        ReplaceIndexBesideWriters(
            model_name="delivery",
            index=VendorIndex(
                name="django_outbox_delivery_offer",
                fields=["destination", *LANE_ORDER, "offered_at"],
                where=models.Q(
                    status="pending", offered_at=None, topic__startswith="durable-task."
                ),
                mysql_fields=["offered_at", "status", "destination", *LANE_ORDER],
            ),
        ),
    ]
