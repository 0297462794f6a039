from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0022_history"),
    ]

    operations = [
        migrations.AddField(
            model_name="relayprocess",
            name="schedules",
            field=models.JSONField(blank=True, null=True, verbose_name="schedules"),
        ),
        migrations.CreateModel(
            name="Schedule",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "name",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=100, verbose_name="name"
                    ),
                ),
                (
                    "tenant",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="tenant"
                    ),
                ),
                ("handled_until", models.BigIntegerField(default=0)),
                (
                    "last_run_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="last run"),
                ),
                ("last_message_id", models.UUIDField(blank=True, null=True)),
                ("skipped_at", models.DateTimeField(blank=True, null=True)),
                ("failed_at", models.DateTimeField(blank=True, null=True)),
                (
                    "last_error",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, default="", verbose_name="last error"
                    ),
                ),
                (
                    "paused_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="paused at"),
                ),
                (
                    "paused_by",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, default="", verbose_name="paused by"
                    ),
                ),
                (
                    "reason",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, default="", verbose_name="reason"
                    ),
                ),
                ("run_key", models.UUIDField(blank=True, null=True)),
            ],
            options={
                "verbose_name": "schedule",
                "verbose_name_plural": "schedules",
                "permissions": [("operate_schedule", "Can run, pause and resume schedules")],
                "default_permissions": ("view",),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("name", "tenant"), name="django_outbox_schedule_once"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="ScheduleTiming",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "name",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=100, verbose_name="name"
                    ),
                ),
                ("timing", django_outbox.databases.columns.ExactCharField(max_length=255)),
                ("next_due", models.BigIntegerField()),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("name", "timing"), name="django_outbox_timing_once"
                    )
                ],
            },
        ),
    ]
