from django.db import migrations, models

from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.migration_operations import AddIndexBesideWriters


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0046_closed_requests"),
    ]

    operations = [
        AddIndexBesideWriters(
            model_name="outboxmessage",
            index=VendorIndex(
                name="django_outbox_dead",
                fields=["aggregate_type", "aggregate_id", "id"],
                where=models.Q(status="dead"),
                mysql_fields=[],
            ),
        ),
    ]
