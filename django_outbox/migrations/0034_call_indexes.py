from django.db import migrations, models

from django_outbox.databases.indexes import JSONListIndex, VendorIndex
from django_outbox.databases.migration_operations import AddIndexBesideWriters


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0033_received_events"),
    ]

    operations = [
        AddIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_call",
                fields=["correlation_id"],
                where=models.Q(
                    ("kind", "durable_task"), models.Q(("correlation_id", ""), _negated=True)
                ),
                mysql_fields=[],
            ),
        ),
        AddIndexBesideWriters(
            model_name="outboxmessage",
            index=JSONListIndex(
                name="django_outbox_later_steps",
                fields=["payload"],
                key="later_steps",
                where=models.Q(
                    ("topic__startswith", "durable-task."), ("payload__has_key", "later_steps")
                ),
            ),
        ),
    ]
