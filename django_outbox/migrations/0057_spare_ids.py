import django.db.models.deletion
from django.db import migrations, models

import django_outbox.databases.clock


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0056_remove_lane_offset"),
    ]

    operations = [
        migrations.CreateModel(
            name="SpareIds",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("ordering_key", models.BigIntegerField()),
                ("ranges", models.JSONField(default=list)),
                (
                    "created_at",
                    models.DateTimeField(db_default=django_outbox.databases.clock.DatabaseNow()),
                ),
                (
                    "destination",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to="django_outbox.destination",
                    ),
                ),
            ],
            options={
                "verbose_name": "spare ids",
                "verbose_name_plural": "spare ids",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("destination", "ordering_key"), name="django_outbox_spareids_once"
                    )
                ],
            },
        ),
    ]
