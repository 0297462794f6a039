from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0013_forwarding"),
    ]

    operations = [
        migrations.CreateModel(
            name="ConsumerProcess",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("name", models.CharField(max_length=100, unique=True, verbose_name="name")),
                (
                    "started_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="started at",
                    ),
                ),
                (
                    "seen_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="seen at",
                    ),
                ),
                (
                    "stopped_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="stopped at"),
                ),
                (
                    "version",
                    models.CharField(
                        blank=True, db_default="", max_length=32, verbose_name="version"
                    ),
                ),
                (
                    "is_connected",
                    models.BooleanField(db_default=False, default=False, verbose_name="connected"),
                ),
                (
                    "problem",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, db_default="", default="", verbose_name="problem"
                    ),
                ),
                (
                    "handled",
                    models.BigIntegerField(db_default=0, default=0, verbose_name="handled"),
                ),
                (
                    "failed",
                    models.BigIntegerField(db_default=0, default=0, verbose_name="failed attempts"),
                ),
                ("reports", models.JSONField(blank=True, default=list, verbose_name="consumes")),
            ],
            options={
                "verbose_name": "consumer process",
                "verbose_name_plural": "consumer processes",
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        migrations.AddField(
            model_name="delivery",
            name="last_cause",
            field=models.CharField(
                blank=True, db_default="", default="", max_length=30, verbose_name="cause"
            ),
        ),
        migrations.AddField(
            model_name="outboxmessage",
            name="last_cause",
            field=models.CharField(
                blank=True, db_default="", default="", max_length=30, verbose_name="cause"
            ),
        ),
        migrations.AddField(
            model_name="outboxmessage",
            name="requeued_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="requeued at"
            ),
        ),
        migrations.AddField(
            model_name="relayprocess",
            name="probes",
            field=models.JSONField(blank=True, null=True, verbose_name="broker checks"),
        ),
    ]
