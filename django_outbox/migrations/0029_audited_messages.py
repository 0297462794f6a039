from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0028_quotas"),
    ]

    operations = [
        migrations.CreateModel(
            name="AuditedMessage",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("entry_key", models.UUIDField()),
                ("message_id", models.UUIDField()),
                ("change", models.CharField(max_length=20)),
                (
                    "place",
                    django_outbox.databases.columns.ExactCharField(blank=True, max_length=255),
                ),
                ("changed_at", models.DateTimeField(db_index=True)),
            ],
            options={
                "verbose_name": "audited message",
                "verbose_name_plural": "audited messages",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "entry_key", "place"),
                        name="django_outbox_audited_once",
                    )
                ],
            },
        ),
    ]
