import django.db.models.deletion
from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0026_wake_ups"),
    ]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="give_ups",
            field=models.JSONField(blank=True, editable=False, null=True),
        ),
        migrations.AddField(
            model_name="delivery",
            name="outage_failure",
            field=models.BigIntegerField(blank=True, editable=False, null=True),
        ),
        migrations.CreateModel(
            name="Outage",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "topic",
                    django_outbox.databases.columns.ExactCharField(blank=True, max_length=255),
                ),
                ("failures", models.BigIntegerField(default=0)),
                ("cleared", models.BigIntegerField(default=0)),
                ("in_a_row", models.PositiveIntegerField(default=0)),
                ("since", models.DateTimeField(null=True)),
                (
                    "probe_at",
                    models.DateTimeField(db_default=django_outbox.databases.clock.DatabaseNow()),
                ),
                (
                    "error",
                    django_outbox.databases.columns.ExactCharField(blank=True, max_length=255),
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
                "verbose_name": "outage",
                "verbose_name_plural": "outages",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("destination", "topic"), name="django_outbox_outage_once"
                    )
                ],
            },
        ),
    ]
