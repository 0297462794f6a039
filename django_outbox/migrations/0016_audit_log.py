import uuid

from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0015_stored_dead_letters"),
    ]

    operations = [
        migrations.CreateModel(
            name="AuditEntry",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("key", models.UUIDField(default=uuid.uuid4, editable=False, unique=True)),
                (
                    "tenant",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="tenant"
                    ),
                ),
                (
                    "origin",
                    models.CharField(
                        choices=[("admin", "admin"), ("command", "command"), ("python", "code")],
                        max_length=10,
                        verbose_name="origin",
                    ),
                ),
                (
                    "actor",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="who"
                    ),
                ),
                (
                    "user_id",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="user id"
                    ),
                ),
                ("action", models.CharField(max_length=50, verbose_name="action")),
                (
                    "selection",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="selection"
                    ),
                ),
                (
                    "reason",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="reason"
                    ),
                ),
                ("count", models.BigIntegerField(default=0, verbose_name="count")),
                ("skipped", models.BigIntegerField(default=0, verbose_name="skipped")),
                (
                    "outcome",
                    models.CharField(
                        choices=[
                            ("unfinished", "unfinished"),
                            ("done", "done"),
                            ("partial", "partly done"),
                            ("cancelled", "cancelled"),
                            ("failed", "failed"),
                        ],
                        default="unfinished",
                        max_length=10,
                        verbose_name="outcome",
                    ),
                ),
                (
                    "details",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="details"
                    ),
                ),
                ("started_at", models.DateTimeField(verbose_name="started at")),
                ("updated_at", models.DateTimeField(verbose_name="updated at")),
                ("plan", models.JSONField(blank=True, editable=False, null=True)),
                ("steps", models.IntegerField(default=0, editable=False)),
                ("busy_until", models.DateTimeField(blank=True, editable=False, null=True)),
            ],
            options={
                "verbose_name": "audit entry",
                "verbose_name_plural": "audit log",
                "default_permissions": ("view",),
                "required_db_features": ("supports_expression_defaults",),
                "indexes": [
                    models.Index(fields=["updated_at"], name="django_outbox_audit_updated")
                ],
            },
        ),
        migrations.AlterModelOptions(
            name="externalcall",
            options={
                "permissions": [
                    ("resolve_externalcall", "Can record the outcome of external calls")
                ],
                "verbose_name": "external call",
                "verbose_name_plural": "external calls",
            },
        ),
    ]
