from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0017_pauses"),
    ]

    operations = [
        migrations.CreateModel(
            name="StoredFailure",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("message_id", models.UUIDField(verbose_name="message id")),
                (
                    "consumer",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=100, verbose_name="consumer"
                    ),
                ),
                ("attempt", models.IntegerField(verbose_name="attempt")),
                ("failed_at", models.DateTimeField(db_index=True, verbose_name="failed at")),
                (
                    "outcome",
                    models.CharField(
                        blank=True,
                        choices=[
                            ("retrying", "retrying"),
                            ("postponed", "postponed"),
                            ("dead", "dead"),
                        ],
                        max_length=10,
                        verbose_name="outcome",
                    ),
                ),
                (
                    "delay",
                    models.FloatField(
                        blank=True, null=True, verbose_name="seconds until the next attempt"
                    ),
                ),
                (
                    "reason",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="reason"
                    ),
                ),
                ("cause", models.CharField(blank=True, max_length=30, verbose_name="cause")),
                (
                    "exception",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="exception"
                    ),
                ),
                (
                    "location",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="file and line"
                    ),
                ),
                ("traceback", models.JSONField(blank=True, null=True, verbose_name="traceback")),
            ],
            options={
                "verbose_name": "stored failure",
                "verbose_name_plural": "stored failures",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "consumer"), name="django_outbox_failure_once"
                    )
                ],
            },
        ),
    ]
