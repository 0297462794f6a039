from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_webhooks", "0003_retirement_and_headers"),
    ]

    operations = [
        migrations.CreateModel(
            name="OwnerDeletion",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "owner",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="owner"
                    ),
                ),
                (
                    "owner_model",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, max_length=255, verbose_name="owner model"
                    ),
                ),
                (
                    "tenant",
                    django_outbox.databases.columns.ExactCharField(  # type: ignore[misc]  # typed as NOT NULL
                        blank=True, max_length=255, null=True, verbose_name="tenant"
                    ),
                ),
                ("deleted_at", models.DateTimeField(db_index=True, verbose_name="deleted at")),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "indexes": [models.Index(fields=["owner"], name="django_outbox_deletion_owner")],
            },
        ),
    ]
