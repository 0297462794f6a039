from django.db import migrations, models

from django_outbox.databases.migration_operations import AddIndexBesideWriters


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0044_repeated_requests"),
    ]

    operations = [
        AddIndexBesideWriters(
            model_name="externalcall",
            index=models.Index(name="django_outbox_call_message", fields=["message_id"]),
        ),
    ]
