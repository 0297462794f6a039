from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0014_status"),
    ]

    operations = [
        migrations.CreateModel(
            name="StoredDeadLetter",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "fingerprint",
                    django_outbox.databases.columns.ExactCharField(max_length=64),
                ),
                (
                    "queue",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=400, verbose_name="dead-letter queue"
                    ),
                ),
                (
                    "original_queue",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, verbose_name="queue"
                    ),
                ),
                ("message_id", models.UUIDField(db_index=True, verbose_name="message id")),
                (
                    "topic",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="topic"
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
                    "status",
                    models.CharField(
                        choices=[
                            ("dead", "dead"),
                            ("requeued", "requeued"),
                            ("discarded", "discarded"),
                        ],
                        default="dead",
                        max_length=10,
                        verbose_name="status",
                    ),
                ),
                ("content", models.JSONField(blank=True, null=True)),
                ("arrivals", models.IntegerField(default=1)),
                ("dead_at", models.DateTimeField(verbose_name="dead-lettered at")),
                ("changed_at", models.DateTimeField(verbose_name="changed at")),
            ],
            options={
                "verbose_name": "stored dead letter",
                "verbose_name_plural": "stored dead letters",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("fingerprint",), name="django_outbox_letter_once"
                    )
                ],
                "indexes": [
                    models.Index(
                        fields=["status", "queue", "id"], name="django_outbox_letter_queue"
                    ),
                    models.Index(
                        fields=["status", "changed_at"], name="django_outbox_letter_changed"
                    ),
                ],
            },
        ),
    ]
