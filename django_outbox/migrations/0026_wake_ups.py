from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0025_expired_tasks"),
    ]

    operations = [
        migrations.CreateModel(
            name="WakeUpCount",
            fields=[
                (
                    "job",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=255, primary_key=True, serialize=False
                    ),
                ),
                ("sent", models.BigIntegerField(default=0)),
                ("arrived", models.BigIntegerField(default=0)),
                (
                    "sent_at",
                    models.DateTimeField(db_default=django_outbox.databases.clock.DatabaseNow()),
                ),
            ],
            options={
                "verbose_name": "wake-up count",
                "verbose_name_plural": "wake-up counts",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
    ]
