from django.db import migrations, models

from django_outbox.databases.indexes import VendorIndex
from django_outbox.databases.migration_operations import AddIndexBesideWriters


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0031_recovery"),
    ]

    operations = [
        AddIndexBesideWriters(
            model_name="delivery",
            index=VendorIndex(
                name="django_outbox_delivery_offer",
                fields=["destination", "queue", "niceness", "available_at", "id", "offered_at"],
                where=models.Q(
                    status="pending", offered_at=None, topic__startswith="durable-task."
                ),
                mysql_fields=[
                    "offered_at",
                    "status",
                    "destination",
                    "queue",
                    "niceness",
                    "available_at",
                    "id",
                ],
            ),
        ),
    ]
