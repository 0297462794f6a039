import django.db.models.deletion
from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0027_outages"),
    ]

    operations = [
        migrations.AddField(
            model_name="outage",
            name="needs_request",
            field=models.BooleanField(db_default=False, default=False),
        ),
        migrations.CreateModel(
            name="Quota",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "task",
                    django_outbox.databases.columns.ExactCharField(blank=True, max_length=255),
                ),
                ("lane_offset", models.SmallIntegerField(default=0)),
                (
                    "not_before",
                    models.DateTimeField(db_default=django_outbox.databases.clock.DatabaseNow()),
                ),
                ("held_until", models.DateTimeField(null=True)),
                ("started_at", models.DateTimeField(null=True)),
                ("places", models.JSONField(default=dict)),
                ("max_concurrency", models.PositiveIntegerField(null=True)),
                ("max_rate", models.CharField(blank=True, max_length=32)),
                ("reached_at", models.DateTimeField(null=True)),
                ("seconds", models.FloatField(default=0)),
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
                "verbose_name": "quota",
                "verbose_name_plural": "quotas",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("destination", "task"), name="django_outbox_quota_once"
                    ),
                    models.UniqueConstraint(
                        fields=("destination", "lane_offset"), name="django_outbox_quota_lanes"
                    ),
                ],
            },
        ),
    ]
