from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0016_audit_log"),
    ]

    operations = [
        migrations.CreateModel(
            name="Pause",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "kind",
                    models.CharField(
                        choices=[("topic", "topic"), ("consumer", "consumer"), ("queue", "queue")],
                        max_length=20,
                        verbose_name="kind",
                    ),
                ),
                (
                    "name",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=255, verbose_name="name"
                    ),
                ),
                (
                    "topics",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, default="", verbose_name="topics"
                    ),
                ),
                (
                    "paused_by",
                    django_outbox.databases.columns.UnicodeTextField(verbose_name="paused by"),
                ),
                ("reason", django_outbox.databases.columns.UnicodeTextField(verbose_name="reason")),
                (
                    "paused_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="paused at",
                    ),
                ),
                ("ends_at", models.DateTimeField(blank=True, null=True, verbose_name="ends at")),
            ],
            options={
                "verbose_name": "pause",
                "verbose_name_plural": "pauses",
                "permissions": [
                    ("operate_pause", "Can pause and resume topics, consumers and queues")
                ],
                "default_permissions": ("view",),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
    ]
