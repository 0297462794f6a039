from django.db import migrations, models

from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.migration_operations import AddIndexBesideWriters


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0009_niceness"),
    ]

    operations = [
        AddIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_tasks",
                fields=["niceness", "available_at", "id"],
                where=models.Q(status="pending", niceness__isnull=False),
                mysql_fields=["status", "niceness", "available_at", "id"],
            ),
        ),
        AddIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_fresh",
                fields=["aggregate_id", "aggregate_type", "available_at"],
                where=models.Q(status="pending", attempts=0) & ~models.Q(aggregate_id=""),
                mysql_fields=[],
            ),
        ),
    ]
